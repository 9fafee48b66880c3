"""Backends, updates and measurements that several tests of the library share."""

import copy
import time
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import load_model, save_model
from torch import nn

from decent import World
from decent.replica.base import Replica


def memory_kib(name):
    """Return this process's resident memory (VmRSS), its peak (VmHWM), or its mapped files (RssFile)."""
    status = Path("/proc/self/status").read_text()
    return int(status.partition(f"{name}:")[2].split()[0])


class LocalSGD(Replica):
    """A backend with the hooks that CONTRIBUTING.md lists for Replica. It averages in every third step."""

    def __init__(self, module):
        super().__init__(module, [1.0] * dist.get_world_size(), timeout_s=None)
        self._mix_overwrites = False
        self.n_means = 0
        self.n_layouts = 1

    def mix(self):
        with self._mixing():
            pass

    def exchange(self):
        with self._exchanging():
            if self.step % 3 == 0:
                start_s = time.perf_counter()
                self._mean_over_workers_(self._flat)
                self.traffic.wait_s += time.perf_counter() - start_s
                self.traffic.count_all_reduce(sum(x.nbytes for x in self._flat), dist.get_world_size())
                self.n_means += 1

    def in_flight(self):
        return {**super().in_flight(), "n_means": self.n_means}

    def resume_exchange(self, in_flight):
        super().resume_exchange(in_flight)
        self.n_means = in_flight.get("n_means", 0)

    def _buffers_changed(self):
        self.n_layouts += 1


def assert_exports_completely(module, path):
    """Tensors that share a storage without being tied make safetensors raise an error, and accelerate drop them."""
    save_model(module, path)
    loaded = copy.deepcopy(module)
    for p in loaded.parameters():
        nn.init.zeros_(p)
    load_model(loaded, path)
    torch.testing.assert_close(loaded.state_dict(), module.state_dict(), atol=0, rtol=0)


MOMENT_SHAPES = [(50, 70), (900,), (3, 7)]  # Not all sizes are divisible by the number of fragments.


def moments_of(rank):
    generator = torch.Generator().manual_seed(rank)
    return [torch.randn(shape, generator=generator, dtype=torch.float64) for shape in MOMENT_SHAPES]


def train(model, until):
    """Apply shrinking random updates until a step, and return a copy of the parameters."""
    [p] = model.parameters()
    island = World.from_env().rank // model.island_size
    for step in range(model.step, until):
        model.mix()
        with torch.no_grad():
            p += 1e-2 * 0.8**step * torch.randn(p.shape, generator=torch.Generator().manual_seed(100 * island + step))
        model.exchange()
    return p.detach().clone()
