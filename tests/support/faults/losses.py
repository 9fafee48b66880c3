"""Losses and gradients that are NaN, as on a faulty GPU or in a run that diverges."""

import torch

from tests.support.forward_hooks import around_model
from tests.support.injection import arm


def spoil_gradients(steps, *, spoils_loss=False):
    """Make the gradient of these steps NaN, and perhaps their loss too."""
    strike = arm()

    def spoil(step, loss):
        if step not in steps:
            return loss

        strike()
        if spoils_loss:
            return loss * torch.nan
        loss.register_hook(lambda gradient: gradient * torch.nan)
        return loss

    around_model(after=spoil)


def spoil_evaluations():
    strike = arm()

    def hook(module, _, outputs):
        if type(module).__name__ == "GPT" and not module.training:
            strike()
            return outputs[0], outputs[1] * torch.nan

    torch.nn.modules.module.register_module_forward_hook(hook)
