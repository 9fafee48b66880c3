"""decent/run/checkpoint/saved_keys.py: only the keys that a run's code had can be gone."""

import pytest

from config import Config
from decent.run.checkpoint.format import checkpoint_name
from decent.run.checkpoint.saved_keys import select_misspelled
from decent.run.checkpoint.storage import write_index

UNLISTED = {}
WITH_KEY = {"keys": ["train.x"]}
WITHOUT_KEY = {"keys": []}
EMERGENCY = {"left": True}


def write_indexes(run_dir, abouts):
    for step, about in enumerate(abouts, 1):
        path = run_dir / "checkpoint" / checkpoint_name(step, emergency="left" in about)
        path.mkdir(parents=True)
        write_index(path, step, about, workers=[], here=[])


@pytest.mark.parametrize(
    ("abouts", "is_misspelled"),
    [
        ([], False),
        ([UNLISTED], False),
        ([WITH_KEY], False),
        ([WITHOUT_KEY], True),
        ([WITHOUT_KEY | EMERGENCY], True),
        ([UNLISTED, WITHOUT_KEY], True),
        ([UNLISTED, WITHOUT_KEY | EMERGENCY], False),
        ([WITH_KEY, WITHOUT_KEY | EMERGENCY], False),
        ([WITH_KEY, WITHOUT_KEY], False),  # The run was killed before it replaced config.toml.
    ],
)
def test_key_is_misspelled_only_if_the_checkpoints_prove_it(tmp_path, abouts, is_misspelled):
    write_indexes(tmp_path, abouts)
    assert select_misspelled(tmp_path, ["train.x"]) == ["train.x"] * is_misspelled


def test_renamed_keys_and_whole_tables_can_be_gone(tmp_path):
    write_indexes(tmp_path, [{"keys": list(Config().by_key())}])
    assert select_misspelled(tmp_path, ["train.gossip_every", "train.optim", "train.opti"]) == ["train.opti"]
