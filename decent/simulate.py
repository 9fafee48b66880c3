"""A single-process reference implementation of gossip training: X <- update(W X, G).

Row i of X, (n, d), holds the parameters of worker i, and row i of G its gradient. The tests compare real multi-process
runs against this simulation. It is also convenient for small experiments.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn
from torch.nn.functional import pad

from decent.codes import count_parts
from decent.replica import ALIGNMENT
from decent.rounding import Rounding
from decent.topology import BLOCK, Topology, choose_part


def simulate(
    modules: Sequence[nn.Module],
    optimizers: Sequence[torch.optim.Optimizer],
    topology: Topology,
    backward: Callable[[nn.Module, int, int], None],
    *,
    n_steps: int,
    grad_norm_clip: float = 0.0,
    comm_dtype: torch.dtype | None = None,
    gossip_every: int = 1,
) -> None:
    """Train one module per worker in place. The modules should start out equal, as they do under DecentDP.

    Args:
        backward: `backward(module, rank, step)` accumulates the worker's gradient for that step into `p.grad`.
        grad_norm_clip: The maximum norm of each worker's gradient. 0 disables clipping.
        comm_dtype: As in DecentDP.
        gossip_every: As in DecentDP.
    """
    mix_ = mixing(stack_parameters(modules), topology, comm_dtype=comm_dtype, gossip_every=gossip_every)

    for step in range(n_steps):
        # Compute each worker's gradient at its own, unmixed parameters.
        for rank, (module, optimizer) in enumerate(zip(modules, optimizers, strict=True)):
            optimizer.zero_grad()
            backward(module, rank, step)
        if topology.island_size > 1:
            _average_gradients_within_islands_(modules, topology.island_size)
        if grad_norm_clip:
            for module in modules:
                nn.utils.clip_grad_norm_(module.parameters(), grad_norm_clip)

        # Mix the parameters. In step 0 all workers are still equal.
        if step > 0:
            xs = stack_parameters(modules)
            mix_(xs, step)
            _unstack_parameters_(modules, xs)

        for optimizer in optimizers:
            optimizer.step()


def mixing(
    xs: Sequence[Tensor], topology: Topology, comm_dtype: torch.dtype | None = None, gossip_every: int = 1
) -> Callable[[Sequence[Tensor], int], None]:
    """Return a function `mix_(xs, step)` that applies X <- W X to the fragment that the step sends.

    xs has one tensor per parameter, (n, *shape), with the values of all workers. They must be equal at this call.
    """
    rounding = Rounding(topology, comm_dtype, _flatten(xs)) if comm_dtype else None
    n_fragments = count_parts(gossip_every, comm_dtype)

    @torch.no_grad()
    def mix_(xs: Sequence[Tensor], step: int) -> None:
        flat = _flatten(xs)
        fragment, round_ = choose_part(step, n_fragments)
        columns = topology.slice_of(fragment, n_fragments, flat.shape[1])

        if rounding:
            flat[:, columns] = rounding.average(flat[:, columns], columns, round_)
        else:
            w = torch.from_numpy(topology.matrix(round_)).to(flat)
            flat[:, columns] = w @ flat[:, columns]
        _unflatten_(xs, flat)

    return mix_


def stack_parameters(modules: Sequence[nn.Module]) -> list[Tensor]:
    """Return one float64 tensor per parameter, (n, *shape), with the values of all workers."""
    return [torch.stack([p.detach().double() for p in replicas]) for replicas in _replicas(modules)]


@torch.no_grad()
def _unstack_parameters_(modules: Sequence[nn.Module], xs: Sequence[Tensor]) -> None:
    for replicas, values in zip(_replicas(modules), xs, strict=True):
        for p, value in zip(replicas, values, strict=True):
            p.copy_(value)


def _average_gradients_within_islands_(modules: Sequence[nn.Module], island_size: int) -> None:
    for first in range(0, len(modules), island_size):
        island = modules[first : first + island_size]
        for replicas in _replicas(island):
            mean = torch.stack([p.grad for p in replicas if p.grad is not None]).mean(0)
            for p in replicas:
                p.grad = mean.clone()


def _replicas(modules: Sequence[nn.Module]) -> list[tuple[nn.Parameter, ...]]:
    """Return, for each parameter, its copies in all the modules."""
    return list(zip(*(module.parameters() for module in modules), strict=True))


def _flatten(xs: Sequence[Tensor]) -> Tensor:
    """Return the flat buffers of all workers, (n, d), in DecentDP's layout."""
    aligned = [pad(x.detach().flatten(1), (0, _alignment_padding(x))) for x in xs]
    flat = torch.cat(aligned, dim=1)
    n_workers, size = flat.shape
    return pad(flat, (0, -size % (BLOCK * n_workers)))


def _unflatten_(xs: Sequence[Tensor], flat: Tensor) -> None:
    offset = 0
    for x in xs:
        numel = x[0].numel()
        x.copy_(flat[:, offset : offset + numel].view(x.shape))
        offset += numel + _alignment_padding(x)


def _alignment_padding(x: Tensor) -> int:
    """Return the number of zeros that follow a parameter, (n, *shape), in a flat buffer."""
    return -x[0].numel() % ALIGNMENT
