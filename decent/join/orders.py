"""The owner's orders to put a machine out of the run, or to let it in again.

They are the lines of a file in the first machine's run directory. So only somebody who may write there can give one,
no message from the network can, and they still hold when the run is resumed.
"""

import shlex
import threading
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, ValidationError

from decent.files.atomic import append_line

FILE_NAME = "orders.jsonl"


class Order(BaseModel, frozen=True):
    machine_id: str
    host: str = ""
    address: str = ""
    is_out: bool


def format_order(status_command: str | None, option: str, name: str) -> str:
    """Return the command that gives an order about a machine, in backticks."""
    return f"`{status_command or 'decent status'} {option} {shlex.quote(name)}`"


class Orders:
    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / FILE_NAME
        self._n_taken = 0
        self._lock = threading.Lock()

    def give(self, order: Order) -> None:
        append_line(self._path, order.model_dump_json())

    def take_new(self) -> list[Order]:
        """Return the latest order for each machine, among those that no earlier call has seen."""
        with self._lock:
            try:
                *lines, _unfinished = self._path.read_bytes().split(b"\n")
            except OSError:
                lines = []
            new_lines = lines[self._n_taken :]
            self._n_taken = len(lines)

        orders: dict[str, Order] = {}
        for line in new_lines:
            with suppress(ValidationError):
                order = Order.model_validate_json(line)
                orders[order.machine_id] = order
        return list(orders.values())
