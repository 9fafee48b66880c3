"""The files that earlier versions wrote: see the READMEs in tests/files."""

import numpy as np

from tests.support.launcher import ROOT

FILES = ROOT / "tests/files"


def write_sample_corpus(folder):
    """Write the token files on which the runs in FILES were trained."""
    folder.mkdir()
    for split, n_tokens in (("train", 1000), ("val", 300)):
        i = np.arange(n_tokens)
        ((i * i // 7 + i) % 32).astype("<u2").tofile(folder / f"{split}.bin")
