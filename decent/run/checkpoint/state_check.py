"""What the ranks find out about their states before they save them: whether they would resume, and what differs."""

from collections.abc import Mapping

from torch import nn
from torch.amp import GradScaler

from decent.backend import Backend, InFlight
from decent.errors import first_line
from decent.ranks.world import World
from decent.run.checkpoint import per_rank, wrappers
from decent.run.checkpoint.loadable import require_loadable
from decent.run.checkpoint.loading import Parts
from decent.run.checkpoint.optimizer_state import OptimizerState, StateDict
from decent.run.interfaces import Stateful


class StateCheck:
    """Checks the state of a model and its parts. The ranks communicate once, and then only if a part may differ.

    Args:
        saved_parts: the objects that make the states of the parts.
    """

    def __init__(self, world: World, model: Backend, parts: Mapping[str, Stateful], saved_parts: Parts) -> None:
        self._world = world
        self._model = model
        self._parts = parts
        self._saved_parts = saved_parts
        self._needs_comparison = True  # The ranks may have different parts, so the first comparison decides.

    def inspect(self, exchanges: Mapping[str, InFlight]) -> list[str]:
        """Return the names of the parts that differ within any island. A collective.

        Raises a SetupError on all ranks if a checkpoint of the present state and these exchanges would not resume.
        """
        states = {}
        try:
            states = self.collect_states()
            self.require_loadable(states)
            require_loadable("The exchange", exchanges)
            for name, wrapper in wrappers.find_wrappers(self._parts, self._model).items():
                wrappers.require_resumable(name, wrapper)
        except ValueError as error:
            self._world.agree_on_errors(str(error))  # This raises, here and in the other ranks' next collective.

        return self._compare(states) if self._needs_comparison else []

    def collect_states(self) -> dict[str, StateDict]:
        """Return the states of the parts that have one on this rank now. Raises a ValueError if an optimizer has none.

        Another part may have its state only on the rank that saves, and only once the loop has gathered it there. The
        error of that rank's state_dict() then shows in the save.
        """
        states = {}
        for name, part in self._saved_parts.items():
            if type(part) is GradScaler:  # Its state is a few plain numbers, and reading them would wait for the GPU.
                continue

            try:
                states[name] = part.state_dict()
            except Exception as error:
                if isinstance(part, OptimizerState):  # Loading calls state_dict() on all ranks.
                    raise ValueError(
                        f'"{name}" could not resume from a checkpoint, because its state_dict() fails '
                        f"({first_line(error)}): save each rank's local optimizer instead, such as ZeRO's `optim`"
                    ) from None
        return states

    def require_loadable(self, states: Mapping[str, StateDict]) -> None:
        """Raise a ValueError if the model or these states of parts would not come back. This is no collective."""
        require_loadable("The model", self._model.module.state_dict(), is_of_module=True)
        for name, state in states.items():
            require_loadable(f'"{name}"', state, is_of_module=isinstance(self._parts[name], nn.Module))

    def _compare(self, states: Mapping[str, StateDict]) -> list[str]:
        # The log's state holds the measurements of one rank, which stand for those of its island.
        module = self._model.module
        names = [name for name, part in self._parts.items() if name != "report" and per_rank.may_differ(part, module)]

        island_size = self._model.island_size
        local = {name: per_rank.fingerprint(states[name]) for name in names if name in states and island_size > 1}
        names_by_rank, fingerprints = zip(*self._world.all_gather((names, local)), strict=True)

        self._needs_comparison = any(names_by_rank)
        return per_rank.select_differing(fingerprints, island_size)
