"""Lets a function that is injected into a worker act in the forward passes of chosen training steps."""

import torch

from decent.run.loop import Loop
from tests.support.injection import replacing


def around_model(before=None, after=None):
    """Call `before(step, n_sequences)` and `after(step, loss)` around the forward passes of the training steps."""
    steps = []

    @replacing(Loop, "next_batch")
    def next_batch(original, loop):
        steps.append(loop.step + 1)
        return original(loop)

    def pre_hook(module, inputs):
        if before and steps and type(module).__name__ == "GPT" and module.training:
            before(steps[-1], len(inputs[0]))

    def hook(module, _, outputs):
        if after and steps and type(module).__name__ == "GPT" and module.training:
            return outputs[0], after(steps[-1], outputs[1])

    torch.nn.modules.module.register_module_forward_pre_hook(pre_hook)
    torch.nn.modules.module.register_module_forward_hook(hook)
