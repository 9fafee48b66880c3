"""Runs a shipped configuration, scaled down, on nodes with null GPUs or on their CPUs."""

import ctypes
import functools
import json
import shutil
from typing import NamedTuple

import torch

from decent import allreduce_dp
from decent.gossip import exchange
from decent.ranks import waiting
from decent.transport.channel import Channel, wait_for_all
from tests.null_gpu.cluster import values
from tests.null_gpu.cluster.traces import find_faults, list_groups, read_traces
from tests.null_gpu.driver import A100
from tests.support.checkpoints import run_in, saved_states
from tests.support.injection import NOTHING, inject
from tests.support.launcher import ROOT, TRAIN_PY, Run

GOSSIP = ROOT / "config/decent-gpt2-small.toml"
DDP = ROOT / "config/gpt2-small.toml"
ISLANDS = ROOT / "config/islands-gpt2-small.toml"

N_STEPS = 10
SCALED_DOWN = f"""
    model.n_layers=1 model.n_heads=2 model.n_embd=48 model.vocab_size=320
    train.context_length=16 train.global_batch_size=48 train.n_steps={N_STEPS} train.compile=false train.amp=false
    train.lr_schedule.warmup_steps=2 train.lr_schedule.lr=1e-2 train.timeout_s=120
    log.wandb_log=false log.eval_interval=3 log.eval_steps=1
""".split()
TIMEOUT_S = 400


class Launch(NamedTuple):
    run: Run
    traces: list[list[list[str]]]  # by rank; see traces.py

    @property
    def parameters(self):
        """The parameters in the last checkpoint, of each worker that has its own."""
        return [state["model"] for state in saved_states(self.run) if "model" in state]

    @property
    def nccl_calls(self):
        return [call for trace in self.traces for group in list_groups(trace) for call in group]


def launch(
    launcher, place, config, *overrides, n=4, nodes=1, gpus, first=NOTHING, codes=None, is_sound=True, train_py=TRAIN_PY
):
    """Train in place/run, or resume there, and check the exit codes and the traces.

    Args:
        gpus: how many each node has. With 0, the workers use the CPU.
        codes: the exit code of each worker, by default 0.
        is_sound: False leaves the traces to the caller.
    """
    directory = launcher.place()
    (directory / "wire").mkdir()
    environment = A100.variables | {
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(gpus))),
        "NULL_GPU_DIR": str(directory),
    }

    run = run_in(
        place,
        launcher,
        *SCALED_DOWN,
        *overrides,
        config=config,
        n=n,
        nodes=nodes,
        env=environment,
        first=inject(set_up_worker, gpus) + first,
        train_py=train_py,
        timeout_s=TIMEOUT_S,
    )
    shutil.rmtree(directory / "wire")
    traces = read_traces(directory)

    if is_sound:
        assert run.codes == (codes or [0] * n), "\n".join(run.stderr)
        assert len(traces) == (n if gpus else 0)
        faults = find_faults(traces, is_cut_short=any(run.codes), may_block=train_py != TRAIN_PY)
        assert not faults, "\n".join(faults)
    return Launch(run, traces)


@functools.cache
def launch_on_cpus(launcher, config, *overrides, n=4, nodes=1, first=NOTHING):
    """Return a reference run. Tests with the same arguments share it, so they must not modify it."""
    return launch(launcher, launcher.place(), config, *overrides, n=n, nodes=nodes, gpus=0, first=first)


def read_printed(output):
    """Return the value that a worker has printed."""
    return json.loads(output)


def sum_in_rank_order():
    """Make gossip on CPUs add its terms in the order of nccl.cpp.

    gloo's order rounds differently from three ranks on, and Adam amplifies that wherever a gradient is almost zero.
    """

    def all_reduce_(channel, x, ranks):
        terms = [x.new_empty(x.shape) for _ in ranks]
        wait_for_all([channel._process_group(ranks).allgather([terms], [x.contiguous()])])
        x.copy_(sum(terms))

    def reduce_to_owners(channel, shards, owners):
        all_reduce_(channel, shards, owners)
        return []

    Channel.all_reduce_ = all_reduce_
    Channel.reduce_to_owners = reduce_to_owners


def set_up_worker(n_gpus):
    # Like GPT-2, the small model then has several chunks and buckets.
    exchange.MIN_CHUNK_NUMEL["nccl"] = 4096
    allreduce_dp.BUCKET_MB["nccl"] = 0.03
    allreduce_dp.WARMUP_NUMEL["nccl"] = int(0.03 * 2**18)

    waiting.GPU_POLL_INTERVAL_S = 3e-3  # The workers outnumber the cores.
    torch.backends.cuda.enable_flash_sdp(False)  # This switch applies to the CPU too, so both compute alike.
    if n_gpus:
        values.install()
        _mark_interruptible_threads()


def _mark_interruptible_threads():
    """Tell nccl.cpp which threads are those of run_interruptibly()."""
    fulfill = waiting.fulfill

    def mark_and_fulfill(*args):
        ctypes.CDLL(None).null_gpu_mark_interruptible()
        fulfill(*args)

    waiting.fulfill = mark_and_fulfill
