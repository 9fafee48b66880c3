"""The agent of `decent join` from before the spare processes, which took any arguments of Python."""

from pathlib import Path

from decent.compat import exec_python
from decent.join import agent
from decent.join.machine import Machine
from decent.join.workers import Program


def run_agent(machine: Machine, arguments: list[str], *, store_port: int, silence_limit_s: float) -> None:
    """Run `python arguments` in every worker until the run has finished."""
    program = Program(Path(exec_python.__file__), tuple(arguments))
    agent.run_program(machine, program, store_port=store_port, silence_limit_s=silence_limit_s)
