"""torchft's streaming DiLoCo as a backend of train.py. It communicates in its hooks on the optimizer."""

# pyright: reportMissingImports=false

import socket
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from scripts.lab.foreign import ForeignBackend
from scripts.lab.network import address_of
from scripts.lab.rivals.settings import Settings

_LIGHTHOUSE = f"{address_of(0)}:29510"  # torchft's coordinator


class TorchftDiLoCo(ForeignBackend):
    """One replica. The first node also hosts the lighthouse.

    Args:
        n_fixed_members: how many replicas connect before the first step. With 1, they join while others train.
    """

    def __init__(self, module: nn.Module, optimizer: Optimizer, settings: Settings, *, n_fixed_members: int) -> None:
        super().__init__(module)
        host = socket.gethostname()
        timeout = timedelta(seconds=settings.timeout_s)

        if host == "node0":
            self._lighthouse = LighthouseServer(
                _LIGHTHOUSE, min_replicas=max(2, n_fixed_members), quorum_tick_ms=20, join_timeout_ms=60_000
            )

        self._store = dist.TCPStore(host, 0, is_master=True, wait_for_workers=False)
        manager = _Float16Manager(
            pg=ProcessGroupGloo(timeout),
            # As under `decent join`, a newcomer gets the model in 16 bits, and starts a fresh inner optimizer.
            state_dict=lambda: {name: p.detach().bfloat16() for name, p in module.named_parameters()},
            load_state_dict=lambda state: module.load_state_dict(state, strict=False),  # Tied weights are sent once.
            init_sync=False,  # All replicas draw the same initial weights.
            min_replica_size=1,
            use_async_quorum=False,  # DiLoCo requires this.
            timeout=timeout,
            rank=0,
            world_size=1,
            store_addr=host,
            store_port=self._store.port,
            hostname=host,
            replica_id=host,
            lighthouse_addr=f"http://{_LIGHTHOUSE}",
        )
        if n_fixed_members > 1:
            manager.start_quorum()

        fragments = _split_equally(module, settings.fragments)
        outer_optimizers = [_outer_optimizer(fragment, settings) for fragment in fragments]
        for outer_optimizer in outer_optimizers:
            outer_optimizer.register_step_post_hook(lambda *_: self.group_sizes.append(manager.num_participants()))

        diloco = DiLoCo(
            manager,
            model_fragments=fragments,
            inner_optimizer=optimizer,
            outer_optimizer=outer_optimizers,
            sync_every=settings.interval * settings.fragments,
            use_bucketization=True,
            fragment_sync_delay=settings.delay,
            fragment_update_alpha=settings.local_share,
        )
        diloco.__enter__()  # This registers the hooks, which stay until the process ends.


class _Float16Manager(Manager):
    """A Manager that sends float16. torchft's own quantization needs a GPU, and without one it sends float32."""

    def allreduce(self, tensor: Tensor, **options: object) -> dist.Work:
        half = tensor.half()
        work = super().allreduce(half, **options)
        work.get_future().then(lambda _: tensor.copy_(half))
        return work


def _split_equally(module: nn.Module, n_fragments: int) -> list[nn.Module]:
    """Return fragments that each view a slice of every parameter. Whole layers would differ too much in size."""
    slices = [p.data.tensor_split(n_fragments) for p in module.parameters()]
    return [nn.ParameterList(map(nn.Parameter, fragment)) for fragment in zip(*slices, strict=True)]


def _outer_optimizer(fragment: nn.Module, settings: Settings) -> Optimizer:
    momentum = settings.outer_momentum
    return torch.optim.SGD(fragment.parameters(), lr=settings.outer_lr, momentum=momentum, nesterov=momentum > 0)
