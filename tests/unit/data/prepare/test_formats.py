"""Documents that other libraries have written in any documented format come out of `prepare` exactly, or not at all."""

import os
import re
import tarfile
import tempfile
import zipfile
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from data.tokenizer import MARKER, gpt2_encoding
from tests.unit.data.commands import run_main, run_script, without_workers
from tests.unit.data.text_formats import COMPRESSORS, SINGLE_WRITERS, WRITERS

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:This process:DeprecationWarning"),  # fork() in a threaded process
]

PIECES = ["a", "mill", "é한", " ", '"', "\t", "\n", "\r\n", ",", ";", "|", "\\", "{", "[", "\u2028"]
TEXTS = st.lists(st.sampled_from(PIECES), min_size=1, max_size=8).map("".join).filter(str.strip)
SPLITS = st.fixed_dictionaries({name: st.lists(TEXTS, min_size=1, max_size=4) for name in ("train", "valid", "test")})

# A worker process reads these, from all kinds of archives. The others differ only in their parser.
READ_BY_WORKER = ("excel.csv", "rows.parquet", "rows.arrow")


def as_documented(text, ending):
    if ending == "wiki":
        text = text.strip()
    keeps_line_ends = re.search(r"json|parquet|arrow|ipynb", ending)
    return text if keeps_line_ends else text.replace("\r\n", "\n")


def write_directory(directory, splits, *, ending, packing, readme):
    directory.mkdir()
    for name in (readme, "LICENSE", ".notes.txt", "dataset_info.json"):
        (directory / name).write_text("This is no document.")

    for split, texts in splits.items():
        contents = map(SINGLE_WRITERS[ending], texts) if ending in SINGLE_WRITERS else [WRITERS[ending](texts)]
        for i, content in enumerate(contents):
            (directory / f"{split}-{i}-{ending}{packing}").write_bytes(COMPRESSORS[packing](content))


def select(directory, layout, ending):
    """Return the argument that names a directory's files, or an archive of them."""
    archive = directory.with_suffix(f".{layout}")
    if layout == "zip":
        with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED) as file:
            for path in sorted(directory.iterdir()):
                file.write(path, f"texts/{path.name}")
        return archive
    if layout != "directory":
        with tarfile.open(archive, "w:gz", format=tarfile.GNU_FORMAT if layout == "gnu" else None) as file:
            file.add(directory, arcname=".")
        return archive
    return directory / f"*-{ending}*" if ending.endswith((".py", ".ipynb")) else directory


def read_documents(path):
    text = gpt2_encoding().decode(np.fromfile(path, "<u2").tolist())
    return text.removeprefix(MARKER).removesuffix(MARKER).split(MARKER)  # A lone document has one in front, too.


def may_be_several_rows(text):
    return "\n" in text and "\t" in text


@pytest.mark.parametrize("ending", [*WRITERS, *SINGLE_WRITERS])
@settings(max_examples=10)
@given(
    splits=SPLITS,
    layout=st.sampled_from(["directory", "zip", "pax", "gnu"]),
    packing=st.sampled_from(list(COMPRESSORS)),
    readme=st.sampled_from(["README.txt", "README.md", "readme"]),
    is_one_input=st.booleans(),
)
@example(
    splits={"train": ['Title\r\n\t"It was night."\n\tAll slept.', " a, b"], "valid": ['"'], "test": ["a"]},
    layout="directory",
    packing="",
    readme="README.txt",
    is_one_input=True,
)
def test_prepare_gives_the_documents_in_their_splits_or_says_why_not(
    ending, splits, layout, packing, readme, is_one_input
):
    inputs = {"--input": splits}
    if not is_one_input:
        inputs = {"--input": {"part": splits["train"]}, "--val": {"part": splits["valid"]}}

    with tempfile.TemporaryDirectory() as root:
        arguments = ["--out", Path(root, "out"), "--num-proc=1"]
        for option, parts in inputs.items():
            directory = Path(root, option.strip("-"))
            write_directory(directory, parts, ending=ending, packing=packing, readme=readme)
            arguments += [option, select(directory, layout, ending)]

        with nullcontext() if ending in READ_BY_WORKER else without_workers():
            output = run_main(*arguments, returncode=None)

        if is_one_input and layout != "directory":
            assert re.match("error: .*(named after splits|several rows)", output)
        elif output.startswith("error: "):
            assert "one cell or several rows" in output
            assert ending.endswith(".tsv")
            assert any(map(may_be_several_rows, splits["train"] + splits["valid"]))
        else:
            for name, split in (("train.bin", "train"), ("val.bin", "valid")):
                expected = [as_documented(text, ending) for text in splits[split]]
                assert read_documents(Path(root, "out", name)) == expected


@pytest.mark.parametrize(
    ("module", "packing", "zip_method"), [("zstd", ".zst", zipfile.ZIP_ZSTANDARD), ("lzma", ".xz", zipfile.ZIP_LZMA)]
)
def test_python_without_a_decompressor_refuses_only_its_files_even_with_skip_bad(tmp_path, module, packing, zip_method):
    (tmp_path / "sitecustomize.py").write_text(f"import sys; sys.modules['_{module}'] = None")
    options = {"cwd": tmp_path, "env": os.environ | {"PYTHONPATH": str(tmp_path)}}

    text = b"A mill stood by the river. " * 10
    (tmp_path / "a.txt.gz").write_bytes(COMPRESSORS[".gz"](text))
    run_script("--input=a.txt.gz", "--out=out", **options)

    (tmp_path / f"b.txt{packing}").write_bytes(COMPRESSORS[packing](text))
    with zipfile.ZipFile(tmp_path / "b.zip", "w", zip_method) as archive:
        archive.writestr("b.txt", text)
    for name in (f"b.txt{packing}", "b.zip"):
        error = run_script("--input", "a.txt.gz", name, "--skip-bad", "--out=out", returncode=2, **options)
        assert re.match(f"error: {name}: .*{module}", error)
