"""Rows of the table of forks whose batches come from child processes. test_children.py sends signals to them."""

from tests.support.user_edits import after_loading

_STEPS = """\
class Steps(torch.utils.data.Dataset):
    def __init__(self, dataset, rows, global_batch_size):
        self.dataset = dataset
        self.rows = rows
        self.global_batch_size = global_batch_size

    def __getitem__(self, step):
        return self.dataset.batch("train", step, self.rows, self.global_batch_size)
"""

_READ_STEPS = [
    ("train.py", "import math\n", "import itertools\nimport math\nimport multiprocessing\n"),
    ("train.py", "def estimate_loss(", f"{_STEPS}\n\ndef estimate_loss("),
    after_loading("size = cfg.train.global_batch_size // world.world_size"),
    after_loading("steps = Steps(dataset, slice(world.rank * size, (world.rank + 1) * size), world.world_size * size)"),
    ("train.py", "x, y = loop.next_batch()", "x, y = next(batches)"),
]


def _with_loader(options):
    """An epoch has three steps, after which workers that are not persistent start anew."""
    return [
        *_READ_STEPS,
        after_loading("epoch = []"),
        after_loading(f"loader = torch.utils.data.DataLoader(steps, None, sampler=epoch, num_workers=2, {options})"),
        after_loading(
            "def read_epoch(first):\n            epoch[:] = range(first, first + 3)\n            return loader",
        ),
        after_loading("batches = itertools.chain.from_iterable(map(read_epoch, itertools.count(loop.step, 3)))"),
    ]


EDITS_WITH_CHILDREN = {
    "DataLoader": _with_loader("persistent_workers=False"),
    "DataLoader with persistent workers": _with_loader("persistent_workers=True"),
    "process pool": [
        *_READ_STEPS,
        after_loading("pool = multiprocessing.Pool(2)"),
        after_loading("batches = (pool.apply(steps.__getitem__, [step]) for step in itertools.count(loop.step))"),
    ],
}
