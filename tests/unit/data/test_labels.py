"""data/labels.py: a later version of an input is recognized by its text, however it was typed."""

import json
import shutil
from pathlib import Path

import pytest

from data.labels import LineSample, list_labels, relate
from data.meta import read_meta
from decent.run.data_position import find_position
from tests.support.launcher import ROOT
from tests.unit.data.commands import run_main, without_workers

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:This process:DeprecationWarning"),  # fork() in a threaded process
]


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("texts").mkdir()


def entries(n_lines, subject="ferry"):
    return "".join(f"Entry {i}: the {subject} left with {7 * i} crates on board.\n" for i in range(n_lines))


def write_files(n_files, n_lines=3, subject="ferry"):
    for index in range(n_files):
        Path(f"texts/{index:03}.txt").write_text(entries(n_lines, f"{subject} {index}"))
    return sorted(Path("texts").iterdir())


def prepare(out, *inputs):
    run_main("--input", *inputs, "--out", out, "--num-proc=1", cwd=".")
    return list_labels(out, read_meta(out))


def relation(earlier_labels, *inputs):
    labels = prepare("second", *inputs)
    return relate(labels, read_meta("second"), earlier_labels)


@pytest.mark.parametrize(("n_before", "n_after"), [(1, 2), (3, 4), (10, 11), (100, 101), (3, 300), (100, 70)])
@without_workers()
def test_other_number_of_files_is_the_same_input_after_an_unquoted_pattern(n_before, n_after):
    earlier = prepare("first", *write_files(n_before))
    assert len(earlier) <= 11
    assert "texts" not in "".join(earlier)

    shutil.rmtree("texts")
    Path("texts").mkdir()
    assert relation(earlier, *write_files(n_after)) == "same input"


@pytest.mark.parametrize("typed", ["moved", "./moved/", "moved/*.txt", "moved.zip"])
def test_input_is_recognized_under_any_name(typed):
    write_files(20)
    earlier = prepare("first", Path("texts").absolute())
    write_files(20, n_lines=4)
    shutil.make_archive("moved", "zip", shutil.move("texts", "moved"))
    assert relation(earlier, typed) == "same input"


def test_one_file_of_several_documents_that_has_grown_is_the_same_input():
    def write(n_rows):
        Path("a.jsonl").write_text("".join(json.dumps({"text": line}) + "\n" for line in entries(n_rows).splitlines()))

    write(2)
    earlier = prepare("first", "a.jsonl")
    for n_rows in (3, 20_000):
        write(n_rows)
        assert relation(earlier, "a.jsonl") == "same input"


@pytest.mark.parametrize(("n_lines", "expected"), [(301, "continued"), (3000, "continued"), (250, "similar")])
def test_single_document_is_continued_unless_its_validation_text_moves_back(n_lines, expected):
    Path("a.txt").write_text(entries(300))
    earlier = prepare("first", "a.txt")
    Path("a.txt").write_text(entries(n_lines))
    assert relation(earlier, "./a.txt") == expected


@pytest.mark.parametrize(("typed", "expected"), [("texts", "similar"), ("texts/*", "unrelated")])
def test_other_text_is_not_the_same_input_despite_its_name_and_common_lines(typed, expected):
    common = "".join(f"## Section {i}\n" for i in range(100)) + entries(3, "license")

    def write(subject):
        for path in write_files(20, subject=subject):
            path.write_text(common + path.read_text())

    write("ferry")
    earlier = prepare("first", "texts")
    write("barge")
    assert relation(earlier, typed) == expected


def test_text_that_was_only_validated_on_is_not_the_same_input():
    write_files(3)
    Path("held.txt").write_text(entries(500, "barge"))
    earlier = prepare("first", "texts", "--val=held.txt")
    assert relation(earlier, "held.txt", "--lines") == "unrelated"


def test_dataset_and_model_without_a_sample_are_compared_by_the_name_of_the_input():
    old_dir = ROOT / "tests/files/f9caf77d-readers/book/out"
    old_labels = list_labels(old_dir, read_meta(old_dir))
    assert old_labels == ["out", "input 1e3513bf"]

    write_files(5)
    assert relation(old_labels, "texts/*") == "unrelated"
    shutil.rmtree("second")
    assert relation(old_labels, "texts") == "same input"
    assert relate(old_labels, read_meta(old_dir), list_labels("second", read_meta("second"))) == "same input"


def test_sample_does_not_depend_on_the_order_or_the_division_of_the_lines():
    lines = [*map(str, range(5000)), *entries(5000).splitlines()]
    whole = LineSample()
    whole.add("\n".join(reversed(lines)))

    piecewise = LineSample()
    for line in lines:
        piecewise.add(line)
    assert piecewise.lowest() == whole.lowest()


def test_stored_samples_are_comparable_with_todays():
    stored = ROOT / "tests/files/line_sample"
    [version] = find_position(stored / "best_model.pth")["datasets"]
    assert relate(["other"], read_meta(stored / "data"), version["labels"]) == "same input"
    assert relation(version["labels"], *write_files(12)) == "same input"
