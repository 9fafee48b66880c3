"""examples/several_datasets.py: which worker gets which sequences, and a run of it."""

import numpy as np
import pytest

from config import parse_config
from data.vocabulary import OwnEncoding, keep_encoding
from examples.several_datasets import SeveralDatasets
from tests.support.launcher import ROOT

N_IDS = 100  # Dataset i has the tokens from i * N_IDS to (i + 1) * N_IDS.


@pytest.fixture
def data_dirs(tmp_path):
    directories = [tmp_path / name for name in "abc"]
    for index, directory in enumerate(directories):
        directory.mkdir()
        for split in ("train", "val"):
            tokens = index * N_IDS + np.random.default_rng(index).integers(N_IDS, size=500 * (1 + index))
            tokens.astype("<u2").tofile(directory / f"{split}.bin")
    return directories


def open_datasets(data_dirs, *overrides, mixed=False):
    first, *others = map(str, data_dirs)
    keys = [f"data_dir={first}", "train.context_length=8", "train.global_batch_size=9", "model.vocab_size=300"]
    return SeveralDatasets(parse_config({}, [*keys, *overrides]), others, mixed=mixed)


def test_workers_get_one_dataset_each_or_the_same_sequences_mixed(data_dirs):
    def batches_of_workers(*, mixed, step=5):
        dataset = open_datasets(data_dirs, mixed=mixed)
        return np.stack([dataset.windows("train", step, slice(start, start + 3), 9) for start in (0, 3, 6)])

    separate = batches_of_workers(mixed=False)  # (workers, sequences, tokens)
    assert [set(batch.flat) for batch in separate // N_IDS] == [{0}, {1}, {2}]
    assert np.array_equal(batches_of_workers(mixed=True), separate.swapaxes(0, 1))
    assert not np.array_equal(batches_of_workers(mixed=False, step=6), separate)


def test_evaluation_weighs_datasets_of_different_sizes_equally(data_dirs):
    windows = open_datasets(data_dirs).make_windows("val", 2**62 + np.arange(3000))
    assert np.bincount(windows.flatten() // N_IDS).tolist() == [9000] * 3


@pytest.mark.parametrize("setting", ["train.global_batch_size=8", "train.sampling=epochs"])
def test_setting_that_does_not_fit_is_refused(data_dirs, setting):
    with pytest.raises(ValueError, match=setting.partition("=")[0]):
        open_datasets(data_dirs, setting)


@pytest.mark.parametrize("index", [0, 2])
def test_datasets_must_have_one_tokenizer(data_dirs, index):
    keep_encoding(OwnEncoding({chr(i): i for i in range(300)}), data_dirs[index])
    with pytest.raises(ValueError, match="different tokenizer"):
        open_datasets(data_dirs)


@pytest.mark.dist
@pytest.mark.extended
def test_workers_with_separate_datasets_drift_further_apart(launcher, data_dirs):
    def consensus_distance(*options):
        arguments = [f"data_dir={data_dirs[0]}", f"--also={data_dirs[1]}", *options]
        run = launcher.run(*arguments, n=2, train_py=ROOT / "examples/several_datasets.py", code=0)
        return run.metrics[-1]["consensus_distance"]

    assert consensus_distance() > consensus_distance("--mixed")
