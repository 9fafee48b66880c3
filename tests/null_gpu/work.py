"""Counts the FLOPs, bytes and launches that a process asks of the null GPU.

A kernel's bytes are its inputs and outputs, each once, as if the GPU had no cache. Matrix products and attention count
by their FLOPs instead. The network is left out, so a call of NCCL is only a launch.
"""

from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from typing import Any

import torch
from torch import Tensor
from torch._functorch import config as autograd_config
from torch._inductor import config as inductor_config
from torch._inductor.runtime.triton_heuristics import CachingAutotuner
from torch._ops import OpOverload
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from tests.null_gpu import driver

PHASES = ("forward", "backward", "clipping", "optimizer", "method")

_OVERWRITE_SELF = ("copy_", "fill_", "zero_", "_foreach_copy_", "_foreach_zero_")


@dataclass(frozen=True)
class Work:
    matrix_flops: float = 0
    attention_flops: float = 0
    n_bytes: float = 0
    launches: float = 0

    def __add__(self, other: Work) -> Work:
        return Work(*(a + b for a, b in zip(astuple(self), astuple(other), strict=True)))

    def __truediv__(self, divisor: float) -> Work:
        return Work(*(value / divisor for value in astuple(self)))


class WorkCounter(TorchDispatchMode):
    """Adds up the work inside its `with` block. Create it before anything is compiled.

    Generated kernels are counted, but neither assembled nor launched, which saves minutes.
    """

    def __init__(self) -> None:
        super().__init__()
        self.work: dict[tuple[str, str], Work] = defaultdict(Work)  # by phase and operation
        self._phase = "forward"

        inductor_config.benchmark_kernel = True  # This makes Inductor note each kernel's bytes.
        inductor_config.fx_graph_cache = False  # The caches would hold kernels that cannot run.
        autograd_config.enable_autograd_cache = False
        CachingAutotuner.precompile = lambda *_, **__: None
        CachingAutotuner.run = lambda kernel, *args, **_: self._count_generated(kernel, args)

        # train.py calls forward and backward in one function, so backward() itself must mark its phase.
        in_backward_phase = self.phase("backward")
        Tensor.backward = in_backward_phase(Tensor.backward)

    @contextmanager
    def phase(self, name: str) -> Generator[None]:
        """Count the block's work under one of the PHASES."""
        outer_phase = self._phase
        self._phase = name
        yield
        self._phase = outer_phase

    def reset(self) -> None:
        self.work.clear()
        driver.take_launches()

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        return True  # Otherwise, torch would run a compiled model eagerly.

    def __torch_dispatch__(
        self, op: OpOverload, _types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        self._count_launched("outside any operator", lambda: Work())  # Only these launches' number is known.
        result = op(*args, **kwargs)
        self._count_launched(op.__name__, lambda: _work_of(op, args, kwargs, result))
        return result

    def _count_launched(self, name: str, find_work: Callable[[], Work]) -> None:
        """Count an operation if it has launched anything. Views and allocations launch nothing."""
        launches = driver.take_launches()
        if launches:
            phase = "method" if self._phase == "backward" and _is_in_ddp(name) else self._phase
            self.work[phase, name] += find_work() + Work(launches=launches)

    def _count_generated(self, kernel: CachingAutotuner, args: Sequence[Any]) -> None:
        if self._phase == "optimizer":  # AccumAdamW's sizes are dynamic, so Inductor's figure is a guess.
            named = zip(kernel.fn.arg_names, args, strict=False)
            n_bytes = sum(_size(arg) * (2 if name.startswith("in_out") else 1) for name, arg in named)
        else:
            n_bytes = 1e9 * kernel.inductor_meta.get("kernel_num_gb", 0)
        self.work[self._phase, kernel.inductor_meta["kernel_name"]] += Work(n_bytes=n_bytes, launches=1)


def _is_in_ddp(op_name: str) -> bool:
    """Return whether an operation during backward belongs to DDP, whose hooks follow each gradient and the pass."""
    node = torch._C._current_autograd_node()
    is_in_hook = node is None or node.name() == "torch::autograd::AccumulateGrad"
    return is_in_hook and not op_name.startswith(("ones_like", "add_"))  # Autograd seeds and accumulates with these.


def _work_of(op: OpOverload, args: Sequence[Any], kwargs: dict[str, Any], result: Any) -> Work:
    """Return the FLOPs and bytes of one of torch's operators."""
    name = op.overloadpacket.__name__
    if op.namespace == "c10d":
        return Work()

    if name in ("mm", "bmm", "addmm", "baddbmm"):
        a, b = args[-2:]
        has_matrix_addend = len(args) == 3 and args[0].ndim > 1  # torch first copies it into the result.
        is_in_place = args[0].data_ptr() == result.data_ptr()
        n_copied = _size(result) if has_matrix_addend and not is_in_place else 0
        return Work(matrix_flops=2 * a.numel() * b.shape[-1], n_bytes=2 * n_copied)

    if "attention" in name:
        is_backward = "backward" in name
        query = args[1] if is_backward else args[0]  # (batch, heads, length, head size)
        forward_flops = 2 * query.numel() * query.shape[-2]  # two products, of which the causal mask leaves half
        return Work(attention_flops=2.5 * forward_flops if is_backward else forward_flops)

    if name == "index_select":
        return Work(n_bytes=2 * _size(result))
    if name == "_fused_adamw_":  # It reads the gradients, and updates the parameters and two moments.
        return Work(n_bytes=7 * _size(args[0]))

    schema = op._schema.arguments
    given = dict(zip((argument.name for argument in schema), args, strict=False)) | kwargs
    written = [given.get(argument.name) for argument in schema if argument.is_write]
    unread = ("out", "self") if name in _OVERWRITE_SELF or name.endswith("_like") else ("out",)
    read = [value for key, value in given.items() if key not in unread]
    return Work(n_bytes=_size(read) + _size(written or result))


def _size(values: object) -> int:
    """Return the bytes of all GPU tensors in a nested value. An expanded dimension counts once."""
    n_bytes = 0
    for tensor in tree_leaves(values):
        if isinstance(tensor, Tensor) and tensor.is_cuda and tensor.numel() > 0:
            lengths = [length for length, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride]
            n_bytes += torch.Size(lengths).numel() * tensor.element_size()
    return n_bytes
