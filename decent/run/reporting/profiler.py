"""Profiling a few training steps."""

from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path

from loguru import logger
from torch.profiler import profile, schedule

FIRST_TRACED_STEP = 10  # of this process; by then everything is compiled and connected
LABELS = ("data", "gossip.mix", "Optimizer.step", "gossip.exchange")


@contextmanager
def traced(n_steps: int, path: Path) -> Generator[Callable[[], object]]:
    """Write a trace of n_steps steps, if that is not 0, and log a summary. The yielded function ends a step."""
    if n_steps == 0:
        yield lambda: None
        return

    def report(profiler: profile) -> None:
        profiler.export_chrome_trace(str(path))

        time_us: Counter[str] = Counter()
        for event in profiler.key_averages():
            label = event.key.partition("#")[0]  # as in "Optimizer.step#AdamW.step"
            time_us[label] += event.cpu_time_total

        fractions = ", ".join(f"{label} {time_us[label] / time_us['ProfilerStep*']:.1%}" for label in LABELS)
        logger.info(f"Host time per step: {fractions}; the rest is mostly forward and backward. Trace: {path}")

    traced_steps = schedule(wait=FIRST_TRACED_STEP - 2, warmup=1, active=n_steps, repeat=1)
    with profile(schedule=traced_steps, on_trace_ready=report) as profiler:
        yield profiler.step
