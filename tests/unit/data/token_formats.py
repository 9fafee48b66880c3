"""Write token ids in the formats of other projects, and read them back."""

import io

import numpy as np

from data.corpus import open_file
from data.shards import TokenReader


def plain(ids, dtype="<u2"):
    return np.asarray(ids).astype(dtype).tobytes()


def llm_c(ids, *, magic=20240520, version=1, dtype="<u2"):
    header = np.zeros(256, f"{dtype[0]}i4")
    header[:3] = magic, version, len(ids)
    return header.tobytes() + plain(ids, dtype)


def npy(ids, dtype="<u2", version=None):
    file = io.BytesIO()
    np.lib.format.write_array(file, np.asarray(ids).astype(dtype), version)
    return file.getvalue()


FORMATS = {"llm.c": (llm_c, ".bin"), "npy": (npy, ".npy"), "plain": (plain, ".bin")}


def write_shards(folder, parts, form="llm.c", *, digits=6):
    """Write the first part as the validation shard and the others as training shards, as llm.c does."""
    encode, extension = FORMATS[form]
    folder.mkdir(exist_ok=True)
    for number, ids in enumerate(parts):
        split = "train" if number else "val"
        (folder / f"fineweb_{split}_{number:0{digits}d}{extension}").write_bytes(encode(ids))
    return folder


def read_ids(path):
    """Check a token file as a dataset does, and return all of its ids."""
    return TokenReader([open_file(path)])[:]
