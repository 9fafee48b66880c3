"""data/prepare/output.py: preparation removes or overwrites only the files that it writes itself."""

import errno
import json
import os
import pickle
import shlex
import shutil
from pathlib import Path
from unittest.mock import patch

import pytest

from data.meta import Meta, read_meta
from data.vocabulary import OwnEncoding, keep_encoding, read_encoding
from tests.support.launcher import ROOT
from tests.unit.data.commands import run_main

pytestmark = pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")  # fork() in a threaded process

TEXT = "A line of text with a few words.\n" * 50
CHARACTERS = {chr(i): i for i in range(128)}
PREPARE = ("--input=texts", "--out=out", "--num-proc=1")
OUTPUTS = {"train.bin", "val.bin", "meta.json"}


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write({"texts/a.txt": TEXT})
    Path("out").mkdir()


def write(files):
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(content.encode() if isinstance(content, str) else content)


def snapshot(directory):
    return {str(path): path.read_bytes() for path in Path(directory).rglob("*") if path.is_file()}


def prepare(*options, returncode=0):
    return run_main(*PREPARE, *options, cwd=".", returncode=returncode)


def interrupt_preparation():
    """Leave an unfinished preparation in out/, and return its work directory."""
    with patch("data.prepare.pipeline.describe_split", side_effect=KeyboardInterrupt):
        prepare(returncode=130)
    [work_dir] = Path("out/.prepare").glob("*/")
    return work_dir


def save_tokenizer(directory):
    """Write a tokenizer in the layout of the transformers library."""
    Path(directory).mkdir(exist_ok=True)
    OwnEncoding(CHARACTERS).tokenizer.save(f"{directory}/tokenizer.json")
    settings = {"model_max_length": 8, "tokenizer_class": "PreTrainedTokenizerFast"}
    write({f"{directory}/tokenizer_config.json": json.dumps(settings, indent=2) + "\n"})


@pytest.mark.parametrize("name", ["notes.txt", "lock", "project/train.bin", "0123456789abcdef/notes.txt"])
def test_foreign_file_in_the_spool_directory_survives(name):
    write({f"out/.prepare/{name}": "mine"})
    prepare()
    assert snapshot("out/.prepare") == {f"out/.prepare/{name}": b"mine"}


def test_stale_work_directory_is_removed():
    work_dir = interrupt_preparation()
    write({work_dir / ".00001.npz.123.tmp": "left by a kill", "texts/b.txt": TEXT})
    prepare()
    assert {path.name for path in Path("out").iterdir()} == OUTPUTS


def test_preparation_that_an_older_version_left_unfinished_is_completed():
    shutil.rmtree("texts")
    shutil.copytree(ROOT / "tests/files/cd65144/interrupted_preparation", ".", dirs_exist_ok=True)
    for path in Path("texts").iterdir():
        os.utime(path, (0, 0))
    assert len(list(Path("out").glob(".prepare/*/*.tokens"))) == 2

    prepare()
    prepare("--out=fresh")
    assert {path.name for path in Path("out").iterdir()} == OUTPUTS
    for name in OUTPUTS:
        assert Path("out", name).read_bytes() == Path("fresh", name).read_bytes()


def test_linked_spool_directory_is_refused():
    write({"scratch/.git/HEAD": "mine", "scratch/project/a.py": "mine", "scratch/lock": "mine"})
    before = snapshot("scratch")
    Path("out/.prepare").symlink_to("../scratch")
    assert "out/.prepare: is a symbolic link" in prepare(returncode=2)
    assert snapshot("scratch") == before


@pytest.mark.parametrize("is_current", [False, True])
def test_linked_work_directory_is_not_followed(is_current):
    work_dir = interrupt_preparation()
    work_dir.rename("scratch")
    write({"scratch/train.bin": "mine"})
    before = snapshot("scratch")

    link = work_dir if is_current else work_dir.with_name("0123456789abcdef")
    link.symlink_to(Path("scratch").absolute())
    prepare(returncode=2 if is_current else 0)
    assert snapshot("scratch") == before


@pytest.mark.parametrize("name", ["../lock", "00000.tokens", "00000.npz", "train.bin", "val.bin"])
def test_linked_temporary_file_is_not_written_through(name):
    link = interrupt_preparation() / name
    write({"mine": "mine"})
    link.unlink()
    link.symlink_to(Path("mine").absolute())
    prepare()
    assert Path("mine").read_text() == "mine"


def test_linked_outputs_are_replaced_and_their_targets_survive():
    prepare("--out=other")
    before = snapshot("other")
    for name in OUTPUTS:
        Path("out", name).symlink_to(f"../other/{name}")
    prepare("--lines")
    assert snapshot("other") == before
    assert Path("out/train.bin").read_bytes() != before["other/train.bin"]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("meta.json", '{"author": "me"}'),
        ("tokenizer.json", "{}"),
        ("tokenizer_config.json", "{}"),
        ("meta.pkl", pickle.dumps({"stoi": {"a": 0}})),
        ("train.bin/notes.txt", "mine"),
        ("train.bin", "mine"),
        ("val.bin", "mine"),
    ],
    ids=["meta.json", "tokenizer.json", "tokenizer_config.json", "meta.pkl", "directory", "train.bin", "val.bin"],
)
def test_foreign_file_in_the_output_directory_is_refused_before_any_work(name, content):
    write({f"out/{name}": content})
    before = snapshot("out")
    error = prepare(returncode=2)
    assert error.startswith(f"error: out/{Path(name).parts[0]}: ")
    assert snapshot("out") == before


def test_foreign_tokens_are_refused_beside_an_interrupted_preparation():
    interrupt_preparation()
    write({"out/train.bin": "mine"})
    assert "out/train.bin: " in prepare(returncode=2)
    assert Path("out/train.bin").read_text() == "mine"


def test_trial_keeps_the_parts_of_an_interrupted_preparation():
    interrupt_preparation()
    before = snapshot("out")
    assert "out/.prepare" in prepare("--lines", "--limit=20", returncode=2)
    assert snapshot("out") == before


def test_trial_replaces_only_another_trial():
    for options in (["--limit=20"], ["--limit=30"], []):
        assert "already prepared" not in prepare("--lines", *options)
    before = snapshot("out")

    error = prepare("--lines", "--limit=20", returncode=2)
    prepare("--lines", "--limit=20", *shlex.split(error.partition(" use ")[2]))
    assert snapshot("out") == before


def restore(name):
    """Put a stored dataset and its input into the working directory."""
    shutil.rmtree("texts")
    shutil.copytree(ROOT / "tests/files" / name, ".", dirs_exist_ok=True)
    for path in Path("texts").rglob("*"):
        os.utime(path, (0, 0))


def test_dataset_of_an_older_reader_is_kept_if_it_has_the_same_files():
    restore("f9caf77d-readers/titles")
    before = snapshot("out")
    assert "It is kept" in prepare()
    assert snapshot("out") == before


@pytest.mark.parametrize(
    "name",
    [
        *("99327da9-readers/table", "99327da9-readers/splits"),
        "f9caf77d-readers/book",
        *("ef7d0bf1-readers/copy", "ef7d0bf1-readers/header", "ef7d0bf1-readers/archive"),
        *("e3e16403-readers/joined", "e3e16403-readers/notes"),
    ],
)
def test_dataset_of_an_older_reader_is_kept_until_its_input_changes(name):
    """The README beside each says how its documents differ from today's."""
    restore(name)
    before = snapshot("out")

    note = prepare()
    assert "another version" in note
    assert snapshot("out") == before

    prepare(*shlex.split(note.partition(" use ")[2]))
    assert Path("out-2/train.bin").read_bytes() != before["out/train.bin"]

    for path in Path("texts").rglob("*"):
        path.touch()
    prepare()
    assert Path("out/train.bin").read_bytes() == Path("out-2/train.bin").read_bytes()


def test_fraction_from_the_counts_gives_the_default_split_of_version_0_18():
    """A run resumes on a dataset that was deleted if it gets the same tokens again."""
    restore("e3e16403-readers/notes")
    old = read_meta("out")
    shutil.rmtree("out")

    prepare(f"--val-fraction={(old.val.documents - 0.5) / (old.train.documents + old.val.documents)}")
    assert read_meta("out").splits == old.splits


def test_model_directory_is_not_overwritten_with_its_own_tokenizer():
    save_tokenizer("out")
    before = snapshot("out")
    assert "out/tokenizer.json: " in prepare("--tokenizer=out", returncode=2)
    assert snapshot("out") == before


def test_tokenizer_of_a_run_directory_is_not_removed():
    keep_encoding(OwnEncoding(CHARACTERS), Path("out"))
    prepare(returncode=2)
    assert read_encoding(Path("out")).ids == CHARACTERS


def test_meta_pkl_beside_a_prepared_corpus_survives():
    prepare()
    write({"out/meta.pkl": "mine"})
    prepare("--lines")
    assert Path("out/meta.pkl").read_text() == "mine"


def test_preparation_killed_after_writing_the_tokenizer_resumes():
    save_tokenizer("model")
    with patch.object(Meta, "write", side_effect=KeyboardInterrupt):
        prepare("--tokenizer=model", returncode=130)
    prepare("--tokenizer=model")
    assert read_encoding(Path("out")).ids == CHARACTERS


def test_lost_tokenizer_file_is_written_again():
    save_tokenizer("model")
    prepare("--tokenizer=model")
    Path("out/tokenizer.json").unlink()
    prepare("--tokenizer=model")
    assert read_encoding(Path("out")).ids == CHARACTERS


def test_input_file_is_not_overwritten():
    prepare()
    write({"out/train.bin": TEXT})
    Path("texts/b.txt").symlink_to("../out/train.bin")
    assert "out/train.bin: is also an input" in prepare(returncode=2)
    assert Path("out/train.bin").read_text() == TEXT


@pytest.mark.parametrize("pattern", ["notes", "notes/*"])
def test_outputs_in_the_input_directory_are_not_read_as_text(pattern):
    write({"notes/a.md": TEXT})
    options = ("--input", pattern, "--out=notes", "--skip-bad")
    run_main(*options, cwd=".")
    before = snapshot("notes")
    assert "already prepared" in run_main(*options, cwd=".")
    assert snapshot("notes") == before


@pytest.mark.parametrize("encoding", [None, OwnEncoding({"a": 0})], ids=["gpt2", "custom"])
def test_run_does_not_replace_a_foreign_tokenizer(encoding):
    save_tokenizer("run")
    before = snapshot("run")
    with pytest.raises(ValueError, match=r"run/tokenizer\.json: was not written by"):
        keep_encoding(encoding, Path("run"))
    assert snapshot("run") == before


def test_run_does_not_remove_meta_pkl():
    write({"run/meta.pkl": pickle.dumps({"stoi": {"a": 0}})})
    with pytest.raises(ValueError, match=r"run/meta\.pkl: "):  # It would pass for the model's tokenizer.
        keep_encoding(None, Path("run"))
    keep_encoding(OwnEncoding(CHARACTERS), Path("run"))
    assert Path("run/meta.pkl").exists()
    assert read_encoding(Path("run")).ids == CHARACTERS


@pytest.mark.parametrize("url", ["s3://bucket/data", "gs://bucket"])
def test_url_as_the_output_is_refused_with_the_advice_to_mount_it(tmp_path, url):
    (tmp_path / "a.txt").write_text("Some text.")
    assert "mount" in run_main("--input=a.txt", f"--out={url}", cwd=tmp_path, returncode=2)
    assert list(tmp_path.glob("*:")) == []


def test_mount_that_cannot_rename_is_refused_before_tokenizing(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    (tmp_path / "a.txt").write_text("Some text.")
    monkeypatch.setattr(os, "replace", refuse)
    assert "prepare on a local disk" in run_main("--input=a.txt", "--out=out", cwd=tmp_path, returncode=2)
    assert list(tmp_path.rglob("*.tokens")) == []
