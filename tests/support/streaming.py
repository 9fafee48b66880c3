"""A single-process reference implementation of streaming DiLoCo, in the loop and the layout of decent/simulate.py."""

from collections.abc import Callable, Sequence
from unittest.mock import patch

import torch
from torch import Tensor, nn

from decent.codecs.facts import INT2_GROUP
from decent.diloco.rates import default_outer_rates
from decent.diloco.small import is_small
from decent.diloco.streaming.int2 import TwoBits
from decent.simulate import GossipEvery, Mix, flatten, simulate, unflatten_
from decent.topology import build_topology


def simulate_streaming(
    modules: Sequence[nn.Module],
    optimizers: Sequence[torch.optim.Optimizer],
    backward: Callable[[nn.Module, int, int], None],
    *,
    n_steps: int,
    fragments: GossipEvery,
    lr: float | None = None,
    momentum: float | None = None,
    shares: Sequence[int] = (),
    island_size: int = 1,
    grad_norm_clip: float = 0.0,
    exempt_small: bool = True,
) -> None:
    """Train one module per worker in place, as DiLoCo(streaming=True) does.

    The arguments mean the same as those of DiLoCo and simulate().
    """
    batch_sizes = torch.tensor(shares or [1] * len(modules), dtype=torch.float64).view(-1, island_size).sum(1)
    # The weights are rounded to float32 as in DiLoCo, because that rounding can decide the sign of a mean near 0.
    weights = (batch_sizes / batch_sizes.sum()).float().double()

    def mixing(xs: Sequence[Tensor], *gossip_settings: object) -> Mix:
        return _streaming(xs, weights, fragments, lr=lr, momentum=momentum, exempt_small=exempt_small)

    islands = build_topology("complete", len(modules), len(modules), island_size)  # Its rounds are not used.
    with patch("decent.simulate.mixing", mixing):
        simulate(modules, optimizers, islands, backward, n_steps=n_steps, grad_norm_clip=grad_norm_clip)


def _streaming(
    xs: Sequence[Tensor],
    weights: Tensor,
    fragments: GossipEvery,
    *,
    lr: float | None,
    momentum: float | None,
    exempt_small: bool,
) -> Mix:
    """Return the counterpart of mixing() for streaming DiLoCo. The islands' weights sum to 1."""
    n_workers = len(weights)
    island_size = len(xs[0]) // n_workers
    is_parameter = flatten([torch.ones_like(x) for x in xs])[0]
    small = flatten([torch.full_like(x, exempt_small and is_small(x[0])) for x in xs])[0].bool()
    n_groups = int(is_parameter.nonzero().max()) // INT2_GROUP + 1

    z = flatten(xs)[0]
    v = torch.zeros_like(z)
    errors = z.new_zeros(n_workers, len(z))
    owner_error = torch.zeros_like(z)
    codec = TwoBits(z.device)

    def quantize(values: Tensor) -> Tensor:
        if n_workers == 1:
            return values.float().to(values)
        return codec.decode(codec.encode(values.reshape(-1, INT2_GROUP))).view(values.shape).to(values)

    @torch.no_grad()
    def mix_(xs: Sequence[Tensor], step: int) -> None:
        n_fragments = fragments(step) if callable(fragments) else fragments
        start, stop = (n_groups * (step % n_fragments + i) // n_fragments * INT2_GROUP for i in (0, 1))
        f = slice(start, stop)
        flat = flatten(xs)
        changes = z[f] - flat[::island_size, f]

        # Small tensors move to the plain mean. The quantization and the outer momentum below see zeros for them.
        z[f] -= (weights @ changes) * small[f]
        is_large = ~small[f]

        errors[:, f] += changes * is_large
        q = quantize(errors[:, f]) * is_large
        errors[:, f] -= q

        owner_error[f] += weights @ q
        d = quantize(owner_error[f]) * is_large
        owner_error[f] -= d

        outer_lr, mu = default_outer_rates(n_workers, n_fragments, step).unless_given(lr, momentum)
        v[f] = mu * v[f] + d
        z[f] -= outer_lr * (d + mu * v[f]) * is_parameter[f]
        flat[:, f] = z[f]
        unflatten_(xs, flat)

    return mix_
