"""DecentDP and DiLoCo under accelerate and transformers' Trainer, and on quantized base models."""

import os
import warnings
from itertools import product
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn

from decent import DecentDP
from decent.ranks.collectives import are_equal
from tests.multirank.own_loop import WRAPPERS, documented_code, equal, loss_of, net, through_a_file, values_of
from tests.multirank.workers import in_workers, run_workers

pytestmark = pytest.mark.slow  # Every worker imports these libraries.

ACCUM_STEPS = 2
N_STEPS = 4


def adamw(model):
    return torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.01)


def train_by_hand(model, loss_of_micro_batch):
    optimizer = adamw(model)
    for step in range(N_STEPS):
        for micro_step in range(ACCUM_STEPS):
            (loss_of_micro_batch(model, step * ACCUM_STEPS + micro_step) / ACCUM_STEPS).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        model.mix()
        optimizer.step()
        model.exchange()
        optimizer.zero_grad()
    return values_of(model.unwrap())


def use_accelerate(directory):
    from accelerate import Accelerator

    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUM_STEPS)
    expected = train_by_hand(DecentDP(net()), loss_of)

    documented = documented_code("evaluation_mode")
    attach_last = "optimizer = accelerator.prepare(optimizer); model = DecentDP(module); model.attach(optimizer)"
    for recipe in (documented, attach_last):
        module = net()
        names = {"DecentDP": DecentDP, "accelerator": accelerator, "module": module, "optimizer": adamw(module)}
        exec(recipe, names)
        model, optimizer = names["model"], names["optimizer"]

        for micro_step in range(N_STEPS * ACCUM_STEPS):
            with accelerator.accumulate(model):
                accelerator.backward(loss_of(model, micro_step))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
                optimizer.zero_grad()
        assert model.step == N_STEPS

        with model.averaged():
            accelerator.save_model(model.module, directory)
        if dist.get_rank() == 0:
            saved = load_file(directory / "model.safetensors")
            assert equal([saved[key] for key in module.state_dict()], expected)


def test_accelerate_equals_a_loop_written_by_hand_and_saves_every_tensor(launcher, tmp_path):
    run_workers(launcher, 2, use_accelerate, tmp_path)


class Regressor(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net()

    def forward(self, tokens, labels):
        return {"loss": (self.net(tokens) - labels[:, None]).square().mean()}


def use_trainer(directory):
    from transformers import TrainingArguments

    from examples.decent_trainer import DecentMixin

    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    samples = [{"tokens": torch.tensor(7 * i), "labels": torch.tensor(i / 10)} for i in range(16)]

    def loss_on(model, indices):
        return model(**torch.utils.data.default_collate([samples[i] for i in indices]))["loss"]

    def train_with_trainer(name, **options):
        args = TrainingArguments(
            directory / name,
            use_cpu=True,
            max_steps=N_STEPS,
            per_device_train_batch_size=1,
            gradient_accumulation_steps=ACCUM_STEPS,
            max_grad_norm=0.1,
            lr_scheduler_type="constant",
            train_sampling_strategy="sequential",
            eval_strategy="steps",
            eval_steps=2,
            save_steps=2,
            disable_tqdm=True,
        )
        module = Regressor()
        optimizers = (adamw(module), None)
        trainer = DecentMixin(
            module, args, train_dataset=samples, eval_dataset=samples, optimizers=optimizers, wrapper=WRAPPERS[name]
        )
        trainer.train(**options)
        return trainer

    for name in WRAPPERS:
        expected = train_by_hand(WRAPPERS[name](Regressor()), lambda m, i: loss_on(m, [2 * i + dist.get_rank()]))

        trainer = train_with_trainer(name)
        assert equal(values_of(trainer.model), expected), name

        *_, eval_loss = (entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry)
        assert eval_loss == pytest.approx(loss_on(trainer.model, range(16)).item(), rel=1e-5)

        dist.barrier()
        saved = load_file(directory / name / "checkpoint-4/model.safetensors")
        assert equal([saved[key] for key in trainer.model.state_dict()], expected)

        resumed = train_with_trainer(name, resume_from_checkpoint=str(directory / name / "checkpoint-2"))
        assert equal(values_of(resumed.model), expected), name


def test_trainer_equals_a_loop_written_by_hand_also_after_resuming(launcher, tmp_path):
    run_workers(launcher, 2, use_trainer, tmp_path)


def train_language_model_with_trainer(directory):
    from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments

    from examples.decent_trainer import DecentMixin

    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    tokens = torch.arange(8)
    n_targets = [2, 7]  # by rank
    samples = [{"input_ids": tokens, "labels": tokens.masked_fill(tokens > n, -100)} for n in n_targets] * N_STEPS

    def language_model():
        torch.manual_seed(0)
        no_dropout = {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0}
        sizes = {"n_layer": 1, "n_head": 1, "n_embd": 8, "vocab_size": 8, "n_positions": 8}
        module = GPT2LMHeadModel(GPT2Config(**sizes, **no_dropout, bos_token_id=0, eos_token_id=0))
        module.loss_type = "ForCausalLM"  # Otherwise Trainer also counts the first label, which is no target.
        return module

    # Every token counts the same, whichever rank has it. Unlike Adam, SGD shows a wrong scale.
    model = DecentDP(language_model())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model.attach(optimizer)
    batch = torch.utils.data.default_collate([samples[dist.get_rank()]])
    for _ in range(N_STEPS):
        optimizer.zero_grad()
        (model(**batch).loss * n_targets[dist.get_rank()] / (sum(n_targets) / 2)).backward()
        optimizer.step()
    expected = values_of(model.unwrap())

    args = TrainingArguments(
        directory,
        use_cpu=True,
        max_steps=N_STEPS,
        per_device_train_batch_size=1,
        max_grad_norm=0,
        lr_scheduler_type="constant",
        train_sampling_strategy="sequential",
        include_num_input_tokens_seen="all",
        save_strategy="no",
        disable_tqdm=True,
    )
    module = language_model()
    optimizers = (torch.optim.SGD(module.parameters(), lr=0.1), None)
    trainer = DecentMixin(module, args, train_dataset=samples, optimizers=optimizers)

    # Under NCCL, accelerate's collectives wait for the exchange in flight.
    with patch("accelerate.accelerator.gather", side_effect=AssertionError):
        trainer.train()
    torch.testing.assert_close(values_of(trainer.model), expected)
    assert trainer.state.num_input_tokens_seen == 2 * N_STEPS * len(tokens)


def test_trainer_counts_the_tokens_of_all_ranks_without_waiting_for_the_exchange(launcher, tmp_path):
    run_workers(launcher, 2, train_language_model_with_trainer, tmp_path)


def quantized_net(kind, seed):
    import bitsandbytes as bnb
    from torchao.quantization import Int8WeightOnlyConfig, quantize_

    module = net(seed)
    module[1].requires_grad_(False)
    if kind == "torchao":
        quantize_(module[1:2], Int8WeightOnlyConfig())
    elif kind == "4 bits":
        module[1] = bnb.nn.Linear4bit(32, 32, bias=False, quant_type="nf4").to("cpu")
    else:
        module[1] = bnb.nn.Linear8bitLt(32, 32, bias=False, has_fp16_weights=False).to("cpu")
    return module


@in_workers(2)
def test_quantized_base_is_broadcast_and_resumes_bitwise():
    warnings.simplefilter("ignore")  # Both libraries warn about running on a CPU.

    def train(model, steps):
        optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
        model.attach(optimizer)
        for step in steps:
            optimizer.zero_grad()
            loss_of(model, step).backward()
            optimizer.step()

    for kind, include_frozen in product(("torchao", "4 bits", "8 bits"), (False, True)):
        model = DecentDP(quantized_net(kind, seed=dist.get_rank()))
        assert are_equal([model(torch.arange(8))]), kind

        train(model, range(2))
        state = through_a_file(model.training_state(include_frozen=include_frozen))
        resumed = DecentDP(quantized_net(kind, seed=0))
        resumed.load_training_state(state)

        outputs = []
        for wrapped in (model, resumed):
            train(wrapped, range(2, 4))
            outputs.append(wrapped.unwrap()(torch.arange(8)))
        assert torch.equal(*outputs), kind

        # bitsandbytes cannot load the scales of 4-bit weights, so even a whole state needs the same base.
        if kind == "4 bits" or not include_frozen:
            with pytest.raises(ValueError, match=r"1\.(weight|bias)"):
                DecentDP(quantized_net(kind, seed=5)).load_training_state(state)
