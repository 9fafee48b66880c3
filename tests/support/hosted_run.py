"""A first machine's description of a run, for tests of the machines that ask for it."""

from decent.join.host import Status
from decent.join.run_facts import RunFacts
from decent.run.code_version import SOURCE_HASH

RUN = RunFacts(
    name="ours",
    run_id="1",
    program={SOURCE_HASH: "a", "torch": "2.13.0"},
    corpus={"train.bin": "9 tokens"},
    data_dir="/first/my corpus",
    sizes={},
    addresses=["127.0.0.1"] * 2,
)
STATUS = Status(state="training", commit="", store_port=1, settings={}, run=RUN.model_dump())
