"""The setup of an evaluation: which data, and how many sequences. Losses are comparable only within one setup.

Checkpoints and best_model.pth store the setup. A key that starts with "train" or "val" is about that split alone.
"""

from collections.abc import Mapping
from typing import Any

from decent.run.interfaces import Dataset, Split

Setup = dict[str, Any]  # the dataset's identity, plus train_sequences and val_sequences


def describe_setup(corpus: Mapping[str, str], dataset: Dataset, n_sequences: int, *, eval_full: bool) -> Setup:
    """Return the setup of evaluations on n_sequences of each split. A split that has fewer is read in full."""
    return {
        **corpus,
        "val_sequences": dataset.count_evaluation_sequences("val", None if eval_full else n_sequences),
        "train_sequences": dataset.count_evaluation_sequences("train", n_sequences),
    }


def list_changes(split: Split, setup: Mapping[str, object], saved_setup: Mapping[str, object]) -> list[str]:
    """Return the keys that concern a split and have changed."""
    other_split = "val" if split == "train" else "train"
    return [key for key, value in setup.items() if not key.startswith(other_split) and saved_setup.get(key) != value]


def has_other_data(split: Split, setup: Setup, saved_setup: Setup) -> bool:
    return any(not key.endswith("_sequences") for key in list_changes(split, setup, saved_setup))


def name_training_data(facts: Mapping[str, object]) -> str:
    """Return the part of a dataset's identity that concerns its training split. Numbers among the facts are ignored."""
    texts = {key: fact for key, fact in facts.items() if isinstance(fact, str)}
    return ", ".join(text for key, text in texts.items() if not key.startswith("val"))


def name_validation_data(facts: Mapping[str, object]) -> str:
    """Return the same for the validation split."""
    return ", ".join(fact for key, fact in facts.items() if isinstance(fact, str) and not key.startswith("train"))
