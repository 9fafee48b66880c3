"""DecentDP in real gloo processes against the dense simulation in one process, and what its users rely on."""

import functools
import gc
import math
import random
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch import nn

from decent import AllReduceDP, DecentDP, PeerError, World, build_topology
from decent.codes import INT4, count_parts
from decent.simulate import simulate, stack_parameters
from optim import AccumAdamW
from tests.multirank.workers import bytes_received, run_workers

N_MICRO_BATCHES, CLIP, EVALUATE_AT = 2, 0.5, 5
WIDTH = 103  # which makes 12 blocks of parameters
Shape = tuple[int, int]  # n workers, workers per node
WORLDS = [(1, 1), (2, 2), (2, 1), (3, 3), (4, 4), (4, 2), (6, 2), (6, 1), (6, 3), (8, 2), (8, 4)]
Check = tuple[Callable[..., Any], *tuple[Any, ...]]  # a function that every worker calls, and its arguments


class Net(nn.Module):
    """Twelve blocks with tied weights, a parameter without a gradient in step 0, and gaps when aligned."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.table = nn.Embedding(11, WIDTH)
        nn.init.normal_(self.table.weight, std=0.2)  # as small as in GPT-2: 1e-6 is some float32 roundings
        self.hidden = nn.Linear(WIDTH, WIDTH)
        self.late = nn.Parameter(torch.ones(WIDTH))

    def forward(self, idx, step=0):
        x = torch.tanh(self.hidden(self.table(idx)))
        return (x * self.late if step else x) @ self.table.weight.T


def backward(module, rank, step):
    """Add the worker's own gradient of the step, in micro-batches."""
    generator = torch.Generator().manual_seed(1000 * rank + step)
    for _ in range(N_MICRO_BATCHES):
        idx = torch.randint(11, (5, 3), generator=generator).to(next(module.parameters()).device)
        loss = nn.functional.cross_entropy(module(idx, step).flatten(0, 1), idx.roll(1, 0).flatten())
        (loss / N_MICRO_BATCHES).backward()


def make_optimizer(name, module):
    options = {"lr": 3e-3, "weight_decay": 0.1, "eps": 1e-3}  # or a gradient of mere roundings makes a whole step
    if name == "accumadamw":
        return AccumAdamW(module.parameters(), **options, accum_steps=3, compile=False)  # a minute for eight workers
    return torch.optim.AdamW(module.parameters(), **options)


def parameters_of(module):
    return [p.detach().to("cpu", copy=True) for p in module.parameters()]


class Case(NamedTuple):
    topology: str | None
    optimizer: str = "accumadamw"
    comm_dtype: torch.dtype | None = None
    gossip_every: int = 1
    island_size: int = 1
    dtype: torch.dtype = torch.float32
    shares: tuple[int, ...] = ()
    compile_wrapper: bool = False

    @property
    def n_steps(self):
        """Enough for every part to travel in every round, of which a topology has at most four here."""
        return max(8, 2 + 4 * count_parts(self.gossip_every, self.comm_dtype))

    @property
    def atol(self):
        return 1e-9 if self.dtype == torch.float64 else 1e-6

    def backward(self, module, rank, step):
        backward(module, rank, step + (self.island_size > 1))  # in islands every parameter needs a gradient


def train(case):
    world = World.from_env()
    module = Net(seed=world.rank).to(world.device, case.dtype)  # DecentDP has to make them equal
    model = DecentDP(
        module,
        case.topology,
        comm_dtype=case.comm_dtype,
        gossip_every=case.gossip_every,
        island_size=case.island_size,
        shares=case.shares,
    )
    if case.compile_wrapper:
        model = torch.compile(model, backend="eager")
    optimizer = make_optimizer(case.optimizer, module)
    seen = {}
    for step in range(case.n_steps):
        if step in (0, EVALUATE_AT):
            own = parameters_of(module)
            seen["consensus_distance", step] = model.consensus_distance()
            with model.averaged():
                seen["mean", step] = parameters_of(module)
                assert model.consensus_distance() == pytest.approx(seen["consensus_distance", step])
            assert all(map(torch.equal, own, parameters_of(module)))
        if world.rank == 0:
            # Without a backward: it must not shift the topology.
            model(torch.zeros(1, 1, dtype=torch.long, device=world.device))
        optimizer.zero_grad()  # before the first gradient: it must not get lost
        case.backward(model, world.rank, step)
        nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        model.mix()
        optimizer.step()
        model.exchange()
    seen["final"] = parameters_of(module)
    return seen


def cases_of(world):
    # Only alternating-exp-ring depends on the nodes.
    names = ["alternating-exp-ring"] if world[0] // world[1] % 2 == 0 else ["complete", "exp", "ring"]
    cases = [Case(name) for name in names]
    # In float64, so that a number in the middle of two rounded ones goes the same way as in the simulation.
    for sent, k, shares in (
        (None, 3, draw_shares(world)),
        (torch.bfloat16, 1, ()),
        (torch.int8, 3, draw_shares(world)),
        (INT4, 1, ()),
    ):
        cases += [Case(name, "accumadamw", sent, k, 1, torch.float64, shares) for name in names if name != "complete"]
    if world == (2, 2):
        cases += [Case("exp", "adamw"), Case("exp", compile_wrapper=True)]
    return cases + cases_of_islands(world)


def cases_of_islands(world):
    """Islands that are nodes or half a node, larger than a node, and the whole world."""
    sizes = {(4, 4): (2, 4), (4, 2): (2,), (6, 3): (3,), (8, 2): (4,), (8, 4): (2,)}.get(world, ())
    ways = (("exp", None, 1), ("complete", None, 3), ("exp", torch.bfloat16, 1), ("exp", torch.int8, 3))
    if world == (8, 4):
        ways += (("alternating-exp-ring", None, 1), ("alternating-exp-ring", torch.int8, 3))
    return [
        Case(name, "accumadamw", sent, k, size, torch.float64, draw_shares(world) if k == 3 else ())
        for size in sizes
        for name, sent, k in ways
    ]


def draw_shares(world):
    """Return sequences of each worker, the same in every process."""
    return tuple(random.Random(str(world)).choices(range(1, 15), k=world[0]))


def run_checks(checks):
    return [function(*arguments) for function, *arguments in checks]


@functools.cache
def launch(launcher, world):
    """Results of each rank, by check: one launch of n processes serves all tests of a world."""
    checks = [(train, case) for case in cases_of(world)] + MORE_CHECKS.get(world, [])
    by_rank = run_workers(launcher, world[0], run_checks, checks, local_world_size=world[1])
    return {check: [ranks[i] for ranks in by_rank] for i, check in enumerate(checks)}


@functools.cache
def dense(world, case, device="cpu"):
    """Return all workers' parameters in the simulation, each (n, *shape), by the number of steps done."""
    assert case.topology is not None
    modules = [Net(seed=0).to(device, case.dtype) for _ in range(world[0])]
    seen = {}

    def backward(module, rank, step):
        if rank == 0:
            seen[step] = stack_parameters(modules)
        case.backward(module, rank, step)

    simulate(
        modules,
        [make_optimizer(case.optimizer, module) for module in modules],
        build_topology(case.topology, *world, case.island_size, case.shares),
        backward,
        n_steps=case.n_steps,
        grad_norm_clip=CLIP,
        comm_dtype=case.comm_dtype,
        gossip_every=case.gossip_every,
    )
    return {**seen, case.n_steps: stack_parameters(modules)}


ALL = [pytest.param(world, case, id=f"{world}-{case}") for world in WORLDS for case in cases_of(world)]


@pytest.mark.parametrize(("world", "case"), ALL)
def test_processes_reach_the_parameters_of_the_dense_simulation(launcher, world, case):
    for rank, seen in enumerate(launch(launcher, world)[train, case]):
        for found, x in zip(seen["final"], dense(world, case)[case.n_steps], strict=True):
            torch.testing.assert_close(found.double(), x[rank], atol=case.atol, rtol=0)


@pytest.mark.parametrize(("world", "case"), ALL)
def test_averaged_holds_the_mean_in_the_same_bits_on_each(launcher, world, case):
    assert case.topology is not None
    ranks = launch(launcher, world)[train, case]
    topology = build_topology(case.topology, *world, case.island_size, case.shares)
    weights = torch.from_numpy(topology.counts / topology.counts.sum())
    for step in (0, EVALUATE_AT):
        xs = dense(world, case)[step]
        means = [torch.tensordot(weights, x, 1) for x in xs]
        distance = math.sqrt(
            sum((weights @ ((x - mean) ** 2).flatten(1).sum(1)).item() for x, mean in zip(xs, means, strict=True))
        )
        for seen in ranks:
            assert all(map(torch.equal, seen["mean", step], ranks[0]["mean", step]))
            for found, mean in zip(seen["mean", step], means, strict=True):
                torch.testing.assert_close(found.double(), mean, atol=case.atol, rtol=0)
            assert seen["consensus_distance", step] == pytest.approx(distance, abs=1e-5)


@pytest.mark.parametrize(("world", "case"), [(world, case) for world in WORLDS for case in cases_of_islands(world)])
def test_workers_of_an_island_hold_the_same_bits(launcher, world, case):
    ranks = launch(launcher, world)[train, case]
    for rank, seen in enumerate(ranks):
        assert all(map(torch.equal, seen["final"], ranks[rank - rank % case.island_size]["final"]))


def batch_norm_statistics():
    rank = World.from_env().rank
    module = nn.BatchNorm1d(2)
    mean = module.running_mean
    mean.fill_(rank)
    model = DecentDP(module, "exp")
    seen = [mean.clone()]
    model(torch.full((4, 2), float(rank)))
    seen.append(mean.clone())
    with model.averaged():
        seen.append(mean.clone())
    return [*seen, mean.clone()]


def test_statistics_are_averaged_for_evaluation_and_restored(launcher):
    for rank, (start, own, averaged, after) in enumerate(launch(launcher, (2, 2))[batch_norm_statistics,]):
        assert torch.equal(start, torch.zeros(2))
        torch.testing.assert_close(own, torch.full((2,), 0.1 * rank))
        torch.testing.assert_close(averaged, torch.full((2,), 0.05))
        assert torch.equal(after, own)


def mixed_dtypes():
    module = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3).to(torch.bfloat16))
    model = DecentDP(module, "complete")
    for p in module.parameters():
        p.data.fill_(World.from_env().rank)
    model.exchange()
    model.mix()
    return parameters_of(module)


def test_parameters_of_two_dtypes_keep_them_and_mix(launcher):
    for found in launch(launcher, (2, 2))[mixed_dtypes,]:
        assert [p.dtype for p in found] == [torch.float32] * 2 + [torch.bfloat16] * 2
        assert all((p == 0.5).all() for p in found)


def mix_inside_averaged(model):
    with model.averaged():
        model.mix()


def replace_parameters(model):
    model.exchange()
    model.module.load_state_dict({k: v.clone() for k, v in model.module.state_dict().items()}, assign=True)


MISUSE = [
    ("exchange() was called twice without mix() between", lambda model: [model.exchange(), model.exchange()]),
    ("mix() was called twice without exchange() between", lambda model: [model.mix(), model.mix()]),
    ("call optimizer.step() after mix()", lambda m: [m.exchange(), nn.init.zeros_(m.module.late), m.mix()]),
    ("not inside averaged()", mix_inside_averaged),
    ("parameters were replaced", lambda model: [replace_parameters(model), model.mix()]),
    ("parameters were replaced", lambda model: [replace_parameters(model), mix_inside_averaged(model)]),
    ("parameters were replaced", lambda m: [replace_parameters(m), m.resume_exchange(m.in_flight())]),
    ("gossip_every = 0 must be at least 1", lambda model: DecentDP(model, "exp", gossip_every=0)),
    ('topology "complete" cannot send torch.int8', lambda model: DecentDP(model, "complete", comm_dtype=torch.int8)),
]


def misuse(i):
    with pytest.raises((RuntimeError, ValueError)) as caught:
        MISUSE[i][1](DecentDP(Net(0), "exp"))
    return str(caught.value)


@pytest.mark.parametrize("i", range(len(MISUSE)))
def test_misuse_is_refused_in_words(launcher, i):
    (text,) = launch(launcher, (1, 1))[misuse, i]
    assert MISUSE[i][0] in text


def exchange_before_rank_1(topology):
    """Rank 1 starts its own exchange only when rank 0's call has returned."""
    store = dist.PrefixStore(topology, dist.distributed_c10d._get_default_store())
    model = DecentDP(Net(0), topology)
    for step in range(4):
        model.mix()
        if dist.get_rank() == 1:
            store.wait([f"rank 0 computes step {step}"], timedelta(seconds=20))
        model.exchange()
        if dist.get_rank() == 0:
            store.set(f"rank 0 computes step {step}", "")
    return True


@pytest.mark.parametrize("topology", ["complete", "exp", "alternating-exp-ring"])
def test_an_exchange_does_not_wait_for_the_neighbour(launcher, topology):
    assert all(launch(launcher, (4, 2))[exchange_before_rank_1, topology])


WRAPPERS = {
    "gossip": lambda module: DecentDP(module, "exp"),
    "islands": lambda module: DecentDP(module, "exp", island_size=2),
    "all-reduce": lambda module: AllReduceDP(module, torch.device("cpu")),
}


def begin(name, differs):
    """Return the parameters before the first step, and what has arrived until then as a multiple of them."""
    torch.manual_seed(0)
    module = nn.Linear(500, 500)
    with torch.no_grad():
        module.weight[250, 250] *= 1 + 1e-7 * differs * World.from_env().rank  # the last bit
    before = bytes_received()
    model = WRAPPERS[name](module)
    with model.averaged():
        assert model.consensus_distance() == 0
    assert model.consensus_distance() == 0
    flat = torch.cat([p.detach().flatten() for p in module.parameters()])
    return flat, (bytes_received() - before) / flat.nbytes


@pytest.mark.parametrize("name", WRAPPERS)
def test_first_parameters_travel_only_if_they_differ(launcher, name):
    equal, different = (launch(launcher, (4, 2))[begin, name, differs] for differs in (False, True))
    for parameters, _ in (*equal, *different):
        assert torch.equal(parameters, equal[0][0])
    assert [received < 0.1 for _, received in equal] == [True] * 4, equal
    assert [received > 1 for _, received in different[1:]] == [True] * 3


MORE_CHECKS = {
    (1, 1): [(misuse, i) for i in range(len(MISUSE))],
    (2, 2): [(batch_norm_statistics,), (mixed_dtypes,)],
    (4, 2): [
        *((exchange_before_rank_1, topology) for topology in ("complete", "exp", "alternating-exp-ring")),
        *((begin, name, differs) for name in WRAPPERS for differs in (False, True)),
    ],
}


# Memory and lost workers: launches of their own ----------------------------------------------------------------------


def memory_kib(name):
    """VmRSS of this process, or its peak VmHWM."""
    status = Path("/proc/self/status").read_text()
    return int(status.partition(f"{name}:")[2].split()[0])


def copies_in_memory(comm_dtype, gossip_every):
    """Memory beside the parameters at the peak of some exchanges, as a multiple of the parameters."""
    module = nn.Linear(8192, 4096, bias=False)  # 128 MiB
    alone = memory_kib("VmRSS")
    model = DecentDP(module, "exp", comm_dtype=comm_dtype, gossip_every=gossip_every)
    Path("/proc/self/clear_refs").write_text("5")  # the peak is now what there is
    for _ in range(2 * gossip_every):
        model.mix()
        model.exchange()
    model.wait()
    copies = (memory_kib("VmHWM") - alone) * 1024 / module.weight.nbytes
    del model
    gc.collect()
    return copies


COPIES = {(None, 1): 1, (torch.bfloat16, 4): 0.25, (torch.int8, 4): 1}


def test_an_exchange_holds_averages_of_what_travels_or_in_eight_bits_all(launcher):
    for ranks in run_workers(launcher, 2, run_checks, [(copies_in_memory, *options) for options in COPIES]):
        for found, copies in zip(ranks, COPIES.values(), strict=True):
            assert copies <= found < copies + 0.6  # chunks under way take 40 MiB, however large the parameters are


def hang_in_step_3():
    """Return the message of rank 0 when rank 1 hangs."""
    store = dist.distributed_c10d._get_default_store()
    model = DecentDP(Net(0), "ring", timeout_s=2)
    with pytest.raises(PeerError) as caught:  # noqa: PT012
        for step in range(8):
            if dist.get_rank() == 1 and step == 3:
                store.wait(["rank 0 has noticed"], timedelta(seconds=60))
                raise PeerError
            model.mix()
            model.exchange()
    store.set("rank 0 has noticed", "")
    return str(caught.value)


@pytest.mark.fault
def test_hanging_worker_is_named_with_the_step(launcher):
    found, _ = run_workers(launcher, 2, hang_in_step_3)
    assert found.startswith("step 4: no answer from rank 1: ")  # what rank 1 sent after step 2 was still there
