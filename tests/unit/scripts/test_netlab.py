"""scripts/netlab.py: variant names, tables and invalid input. tests/system/test_netlab.py builds networks."""

import json
import sys
from contextlib import nullcontext
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
import torch
from torch import nn

from config import ModelConfig, load_config
from decent import World
from model import GPT
from optim import AccumAdamW
from scripts import netlab
from scripts.lab import emulated
from scripts.lab.block import BlockSettings


def test_variant_name_becomes_overrides():
    arms = netlab.parse_arms("alternating-exp-ring_bf16_every8_adamw,localsgd12_int8,exp_int4_auto")
    assert arms == {
        "alternating-exp-ring_bf16_every8_adamw": [
            *("train.topology=alternating-exp-ring", "train.comm_dtype=bfloat16"),
            *("train.fragments=8", "train.optim.name=adamw"),
        ],
        "localsgd12_int8": ["train.backend=diloco", "train.outer_every=12", "train.comm_dtype=int8"],
        "exp_int4_auto": ["train.topology=exp", "train.comm_dtype=int4", "train.fragments=auto"],
    }


def test_default_variants_share_one_optimizer(tmp_path, monkeypatch):
    """Otherwise the table would compare optimizers instead of communication."""
    optimizers = {}

    def run(_module, arguments):
        settings = json.loads(arguments[0])
        optimizers[settings["variant"]] = load_config(arguments[1], arguments[2:]).train.optim
        result = {"step_ms": 1, "update_ms": 1, "sent_mb": 1, "startup_mb": 1, "gossip_every": None}
        Path(settings["result_path"]).write_text(json.dumps(result))
        return True

    monkeypatch.setattr(netlab, "start_fork_servers", lambda *_, **__: nullcontext(SimpleNamespace(run=run)))
    netlab.measure(None, netlab.parse_args(["compare", "--nodes=4", "--rounds=1"]), tmp_path)

    assert {"none", "pytorchddp", "exp_int8_auto", "exp_int8_auto_moments8"} <= optimizers.keys()
    assert [variant for variant, optimizer in optimizers.items() if optimizer != optimizers["none"]] == []


def test_ratios_refer_to_a_baseline_with_the_same_optimizer():
    step_ms = {"none": 100, "pytorchddp": 300, "exp": 150, "none_accumadamw": 200, "exp_accumadamw": 220}
    rows = netlab.table({variant: {"ms": ms, "sent_mb": 0} for variant, ms in step_ms.items()})
    assert [row["time vs. none"] for row in rows] == ["1.00", "3.00", "1.50", "1.00", "1.10"]
    assert [row.get("speedup vs. DDP") for row in rows] == ["3.00", "1.00", "2.00", None, None]


def test_emulated_gradients_become_ready_in_the_order_of_the_real_model(monkeypatch):
    """In another order, DDP could not overlap its all-reduces with the backward pass."""
    monkeypatch.setattr(emulated, "dist", SimpleNamespace(get_rank=lambda: 0, get_world_size=lambda: 1))
    cfg = ModelConfig(n_layers=3, n_heads=1, n_embd=8, vocab_size=16)
    settings = BlockSettings("none", steps=1, round=0, sequence_ms=0, slowness=[1], straggler=1, result_path="")

    def gradient_order(gpt):
        names = []
        for name in ("ln_f.weight", "h.1.attn.c_attn.weight", "h.0.attn.c_attn.weight", "wte.weight"):
            gpt.get_parameter(name).register_post_accumulate_grad_hook(lambda _, name=name: names.append(name))
        tokens = torch.zeros(1, 4, dtype=torch.long)
        gpt(tokens, tokens)[1].backward()
        return names

    assert gradient_order(emulated.EmulatedGPT(cfg, 4, settings)) == gradient_order(GPT(cfg, 4))


def test_end_of_a_block_needs_no_connection_to_peers_that_may_have_exited(monkeypatch, tmp_path):
    result_path = tmp_path / "block.json"

    def barrier():
        if result_path.exists():
            raise RuntimeError("Connection closed by peer")

    monkeypatch.setattr(emulated.dist, "barrier", barrier)
    monkeypatch.setattr(emulated.dist.distributed_c10d, "_get_default_store", emulated.dist.HashStore)
    monkeypatch.setattr(emulated, "os", SimpleNamespace(_exit=sys.exit))
    monkeypatch.setattr(emulated, "_sent_bytes", lambda: 0)
    settings = BlockSettings(
        "none", steps=1, round=0, sequence_ms=0, slowness=[1], straggler=1, result_path=result_path
    )
    block = emulated.Block(settings)
    world = SimpleNamespace(rank=0, world_size=1, all_gather=lambda value: [value])

    for _ in range(emulated.WARM_UP):
        block._after_update(world, None)
    with pytest.raises(SystemExit, match="0"):
        block._after_update(world, None)


@pytest.mark.parametrize(("word", "expected"), [("_adamw", "AdamW"), ("_accumadamw", "AccumAdamW")])
def test_decent_dp_has_the_optimizer_of_its_name(monkeypatch, word, expected):
    """decent-dp is optional, so a stub of its wrapper records the optimizer factory."""
    for name in ("decent_dp", "decent_dp.ddp", "decent_dp.optim"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
    wrapper = sys.modules["decent_dp.ddp"]
    wrapper.DecentralizedDataParallel = lambda gpt, optimizer, **_: SimpleNamespace(optimizer=optimizer)
    library_optim = sys.modules["decent_dp.optim"]
    library_optim.optim_fn_accum_adamw = lambda named, lr: AccumAdamW([p for _, p in named], lr)
    (keys,) = netlab.parse_arms(f"decent-dp_exp{word}").values()
    gpt = nn.Linear(1, 1)
    model = emulated.decent_dp(gpt, load_config("/dev/null", keys), World.from_env())
    assert type(model.module.optimizer(gpt.named_parameters())).__name__ == expected


def test_variant_that_cannot_run_is_skipped(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "decent_dp", None)  # as if it were not installed
    args = netlab.parse_args(["compare", "--nodes=3", "--arms=exp,complete_bf16,alternating-exp-ring,decent-dp_exp"])
    keys = f"{netlab.QUIET} train.global_batch_size=3"
    assert list(netlab.configure_arms(args, keys)) == ["exp"]
    skipped = capsys.readouterr().out.splitlines()
    assert [line.split(" is skipped: ")[0] for line in skipped] == [*args.arms][1:]
    assert "pip install" in skipped[-1]


def test_only_our_alternating_exp_ring_runs_on_three_nodes(monkeypatch):
    monkeypatch.setattr(netlab, "find_spec", lambda _: True)
    arms = "--arms=alternating-exp-ring,decent-dp_alternating-exp-ring"
    args = netlab.parse_args(["compare", "--nodes=3", "--procs=2", arms])
    assert list(netlab.configure_arms(args, f"{netlab.QUIET} train.global_batch_size=6")) == ["alternating-exp-ring"]


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--steps=0", "'0'"),
        ("--arms=exp,exp_fp8", "'fp8'"),
        *((f"--bucket-mb={text}", "0.5") for text in ("0", "-1", "nan")),
        ("--nodes=201", "'201'"),
        ("--slowness=1,x", "'1,x'"),
        *((f"--latency={text}", "25ms") for text in ("", "25", "-1ms", "1000ms", "25ms,")),
        *((f"--bandwidth={text}", "200mbit") for text in ("", "200", "0mbit", "1mbit,", "25MB")),
    ],
)
def test_invalid_option_is_exit_code_2(capsys, option, message):
    with pytest.raises(SystemExit, match="2"):
        netlab.parse_args(["compare", option])  # not main, which would start to measure
    line = capsys.readouterr().err.splitlines()[-1]
    assert option.partition("=")[0] in line
    assert message in line


def test_missing_privileges_give_a_one_line_error(tmp_path, monkeypatch, refusal):
    (tmp_path / "unshare").write_text("#!/bin/sh\necho 'unshare: Operation not permitted'\n")
    (tmp_path / "unshare").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "unshare: Operation not permitted" in refusal(netlab.main, "run", "--", "x.py")
    assert "/nowhere/x.json" in refusal(netlab.main, "compare", "--json", "/nowhere/x.json")  # before it measures
