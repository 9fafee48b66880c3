"""The facts about a run against which a newcomer is checked. Workers leave them in a note."""

import ipaddress
import re
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, field_validator

from decent.run.checkpoint.descent import Descent, LastSteps
from decent.run.elastic import SAMPLE_CHECKSUM
from decent.run.evaluation_setup import name_training_data
from decent.settings.values import Name

Address = Annotated[str, AfterValidator(lambda text: str(ipaddress.ip_address(text)))]  # never a host name


class RunFacts(BaseModel, frozen=True):
    name: Name
    run_id: str
    program: dict[str, str]
    corpus: dict[str, str]
    data_dir: str
    sizes: dict[str, Any]  # of the model, which may have come from init_from
    addresses: list[Address]  # by rank
    starts: LastSteps = {}  # that have led to this machine's newest checkpoint

    @field_validator("program")
    @classmethod
    def _require_plain_version(cls, program: dict[str, str]) -> dict[str, str]:
        if not re.fullmatch(r"[\w.]*", program.get("torch", "")):  # It goes into a command to paste.
            raise ValueError("should have a version number of torch")
        return program

    @property
    def descent(self) -> Descent:
        return Descent(self.run_id, self.starts)

    @property
    def dataset(self) -> str:
        """The name that checkpoints give to the training data."""
        return name_training_data({key: fact for key, fact in self.corpus.items() if key != SAMPLE_CHECKSUM})
