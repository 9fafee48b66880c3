"""data/sampling.py and its use in the loader: an epoch reads every sequence once, in a well-shuffled order."""

import collections
import itertools
import tracemalloc

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from data.loader import CPU, TokenDataset, WindowDataset
from data.sampling import shuffled_epochs
from data.token_files import TOKEN

N_TOKENS = 1000
seeds = st.integers(0, 2**63 - 1)


@pytest.fixture(scope="module")
def data_dir(tmp_path_factory):
    """Files in which every token is its own position."""
    folder = tmp_path_factory.mktemp("corpus")
    for split in ("train", "val"):
        np.arange(N_TOKENS).astype(TOKEN).tofile(folder / f"{split}.bin")
    return folder


def read_targets(dataset, steps, size, **where):
    return torch.cat([y for _, y in dataset.batches("train", steps, slice(size), size, device=CPU, **where)])


@given(seeds, st.integers(1, 3000), st.integers(0, 2**40))
def test_every_epoch_is_a_permutation(seed, n, epoch):
    order = shuffled_epochs(seed, 0, range(epoch * n, (epoch + 2) * n), n=n)
    assert sorted(order[:n]) == sorted(order[n:]) == list(range(n))
    if n > 20:
        assert order[:n].tolist() != order[n:].tolist()


@pytest.mark.extended
def test_all_orders_of_a_tiny_corpus_are_equally_likely():
    orders = shuffled_epochs(42, 0, range(3 * 1200), n=3).reshape(-1, 3)
    counts = np.array(list(collections.Counter(map(tuple, orders)).values()))
    assert len(counts) == 6
    assert ((counts - 200) ** 2 / 200).sum() < 25.7  # chi-square, 5 degrees of freedom: exceeded once in 10,000 seeds


@pytest.mark.extended
def test_neighbors_in_an_epoch_come_from_unrelated_places():
    n = 8_823_811  # the sequences of OpenWebText
    tenths = shuffled_epochs(42, 0, range(20_000), n=n) * 10 // n
    counts = np.bincount((tenths[::2] * 10 + tenths[1::2]).astype(int), minlength=100)
    assert ((counts - 100) ** 2 / 100).sum() < 160  # chi-square, 99 degrees of freedom: exceeded once in 10,000 seeds


@pytest.mark.extended
def test_memory_does_not_depend_on_the_corpus():
    tracemalloc.start()
    order = shuffled_epochs(42, 0, range(10**15 - 240, 10**15 + 240), n=10**15)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(set(order.tolist())) == 480
    assert peak_bytes < 2**22


def test_the_order_stays_the_same_in_all_versions():
    # Otherwise, a resumed run would continue with other batches.
    assert shuffled_epochs(42, 0, range(8_823_809, 8_823_813), n=8_823_811).tolist() == [
        3419683,
        7460837,
        4078624,
        6878816,
    ]


@given(seeds, st.integers(8, 999), st.integers(1, 40))
def test_every_token_is_a_target_once_per_epoch(data_dir, seed, context_length, size):
    dataset = TokenDataset(data_dir, context_length, seed, sampling="epochs")
    n = dataset.sequences_per_epoch
    assert n == (N_TOKENS - 1) // context_length

    targets = read_targets(dataset, range(2 * n // size + 1), size)
    for epoch in (targets[:n], targets[n : 2 * n]):
        assert sorted(epoch.flatten().tolist()) == list(range(1, n * context_length + 1))


@given(seeds, st.integers(0, 2**40), st.lists(st.integers(0, 12), max_size=4))
def test_the_global_batch_is_the_same_for_any_workers(data_dir, seed, step, cuts):
    dataset = TokenDataset(data_dir, 100, seed, sampling="epochs")
    edges = [0, *sorted(cuts), 12]
    parts = [dataset.windows("train", step, slice(*pair), 12) for pair in itertools.pairwise(edges)]
    assert torch.equal(torch.cat(parts), dataset.windows("train", step, slice(12), 12))


def test_an_epoch_continues_after_the_batch_size_changes(data_dir):
    dataset = TokenDataset(data_dir, 8, 42, sampling="epochs")
    before = read_targets(dataset, range(5), 6)
    after = read_targets(dataset, range(5, 12), 20, position=len(before))
    assert torch.equal(torch.cat([before, after]), read_targets(dataset, range(17), 10))


@pytest.mark.parametrize("sampling", ["random", "epochs"])
def test_every_stage_has_its_own_order(data_dir, sampling):
    dataset = TokenDataset(data_dir, 8, 42, sampling=sampling)
    orders = [read_targets(dataset, range(4), 8, stage=stage)[:, 0] for stage in range(4)]
    orders.append(read_targets(dataset, range(4), 8, evaluation=True)[:, 0])
    assert torch.equal(orders[0], read_targets(dataset, range(4), 8)[:, 0])
    assert all((a == b).sum() < 4 for i, a in enumerate(orders) for b in orders[:i])


def test_evaluation_does_not_depend_on_the_sampling(data_dir):
    random, epochs = (TokenDataset(data_dir, 8, 42, sampling=sampling) for sampling in ("random", "epochs"))
    for split in ("train", "val"):
        assert torch.equal(next(random.evaluation(split, 8, 8))[1], next(epochs.evaluation(split, 8, 8))[1])
    assert random.identity == epochs.identity


@pytest.mark.extended
def test_a_synthetic_dataset_has_epochs_if_it_states_its_size():
    class Counting(WindowDataset):
        def make_windows(self, split, numbers):
            return np.stack([numbers % 100, numbers % 100], axis=1)

    dataset = Counting(1, 42, sampling="epochs")
    assert dataset.sequences_per_epoch is None
    assert len(read_targets(dataset, range(3), 10)) == 30

    dataset.n_windows["train"] = 30
    assert sorted(read_targets(dataset, range(3), 10).flatten().tolist()) == list(range(30))


@pytest.mark.extended
def test_an_unknown_sampling_is_refused(data_dir):
    with pytest.raises(ValueError, match=r"""sampling must be "random" or "epochs", got 'epoch'"""):
        TokenDataset(data_dir, 8, 42, sampling="epoch")
