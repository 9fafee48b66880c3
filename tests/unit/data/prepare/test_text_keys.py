"""A repeated --text-key joins several fields of a record into one document, in every format."""

import csv
import json
import math
import pickle
import re
from unittest.mock import Mock

import datasets
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from data.loader import TokenDataset
from data.prepare.hub_source import hub_dataset
from data.prepare.sources import local_files
from data.tokenizer import gpt2_encoding
from tests.unit.data.commands import run_main

pytestmark = pytest.mark.extended

KEYS = ("instruction", "input", "output")
ROWS = [
    {"output": "It is Paris.", "id": "1", "input": "France", "instruction": "Name the capital."},
    {"output": "Blue.", "id": "2", "input": "", "instruction": "Name a color."},
    {"output": "Two.", "id": "3", "input": None, "instruction": "Add one, and one."},
]
DOCUMENTS = ["Name the capital.\nFrance\nIt is Paris.", "Name a color.\nBlue.", "Add one, and one.\nTwo."]


def write_rows(path, rows):
    table = pa.Table.from_pylist(rows)
    if path.suffix == ".json":
        path.write_text(json.dumps(rows, indent=4))
    elif path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    elif path.suffix == ".parquet":
        pq.write_table(table, path)
    elif path.suffix == ".arrow":
        with pa.ipc.new_stream(path, table.schema) as writer:
            writer.write_table(table)
    else:
        with open(path, "w", newline="") as file:
            csv.writer(file, delimiter=";").writerows([map(str.title, rows[0]), *(row.values() for row in rows)])
    return str(path)


def documents_of(corpus):
    return [str(document) for shard in range(len(corpus.shards)) for document, _ in corpus.read(shard)]


@pytest.mark.parametrize("extension", [".json", ".jsonl", ".csv", ".parquet", ".arrow"])
def test_fields_are_joined_in_the_order_of_the_options(tmp_path, extension):
    path = write_rows(tmp_path / f"a{extension}", ROWS)
    assert documents_of(local_files([path], KEYS)) == DOCUMENTS

    misspelled = documents_of(local_files([path], ("instruction", "answer")))
    assert all('no text in "answer"; set --text-key to' in error for error in misspelled)

    only_null_inputs = write_rows(tmp_path / f"b{extension}", ROWS[2:])
    assert documents_of(local_files([only_null_inputs], KEYS)) == DOCUMENTS[2:]


@pytest.mark.parametrize("extension", [".json", ".jsonl", ".csv", ".parquet", ".arrow"])
def test_numeric_answer_is_joined_as_text(tmp_path, extension):
    path = write_rows(tmp_path / f"a{extension}", [{"question": "What is six times seven?", "answer": 42}])
    assert documents_of(local_files([path], ("question", "answer"))) == ["What is six times seven?\n42"]


def test_fields_of_a_hub_dataset_are_joined(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setattr("huggingface_hub.HfApi.dataset_info", lambda *_, **__: Mock(sha="1234567890"))
    write_rows(tmp_path / "train.parquet", ROWS)
    corpus = hub_dataset(str(tmp_path), None, None, KEYS)
    assert documents_of(corpus) == DOCUMENTS
    assert pickle.dumps(corpus)  # for spawned workers


def test_spawned_workers_prepare_the_same_tokens(tmp_path, monkeypatch):
    """macOS spawns its processes, so they get the job, with its keys and row groups, as a pickle."""
    arguments = ("--input", write_rows(tmp_path / "a.parquet", ROWS), *(f"--text-key={key}" for key in KEYS))
    run_main(*arguments, "--out", tmp_path / "forked")
    monkeypatch.setattr("data.prepare.pipeline.get_start_method", lambda: "spawn")
    run_main(*arguments, "--out", tmp_path / "spawned")
    assert (tmp_path / "spawned/train.bin").read_bytes() == (tmp_path / "forked/train.bin").read_bytes()


def test_preparation_starts_over_when_a_key_is_added(tmp_path):
    path = write_rows(tmp_path / "alpaca.json", ROWS)
    arguments = ("--input", path, "--out", tmp_path / "out", "--num-proc=1")
    assert "repeat the option to join several" in run_main(*arguments, returncode=2)

    run_main(*arguments, "--text-key=output")
    run_main(*arguments, *(f"--text-key={key}" for key in KEYS))
    tokens = np.concatenate([np.fromfile(tmp_path / f"out/{split}.bin", "<u2") for split in ("train", "val")])
    assert sorted(gpt2_encoding().decode(tokens.tolist()).split("<|endoftext|>")) == ["", *sorted(DOCUMENTS)]


@pytest.mark.parametrize("extension", [".json", ".jsonl", ".csv", ".parquet", ".arrow"])
def test_nan_is_left_out_like_null(tmp_path, extension):
    path = write_rows(tmp_path / f"a{extension}", [ROWS[2] | {"input": math.nan}])
    assert documents_of(local_files([path], KEYS)) == DOCUMENTS[2:]


@pytest.mark.parametrize("extension", [".json", ".jsonl", ".csv", ".parquet", ".arrow"])
@pytest.mark.parametrize("keys", [["output"], ["input", "output"]])
def test_record_whose_text_is_null_is_left_out_and_counted(tmp_path, extension, keys):
    null = ROWS[2] | {"output": None}
    path = write_rows(tmp_path / f"a{extension}", [null, ROWS[1], null, ROWS[2], null])
    summary = run_main("--input", path, "--out", tmp_path / "out", *(f"--text-key={key}" for key in keys))
    assert "their text is empty or missing: 3\n" in summary
    assert documents_in(tmp_path / "out", gpt2_encoding()) == [
        "",
        "Blue.",
        "Two.",
    ]  # One token precedes a lone document.


@pytest.mark.parametrize("cell", ["NaN", "NA", " NA", "<NA>", "NULL", "#N/A", "\\N"])
def test_missing_cell_of_a_table_is_left_out(tmp_path, cell):
    path = write_rows(tmp_path / "a.csv", [ROWS[2] | {"input": cell}, ROWS[2] | {"input": f"{cell}?"}])
    assert documents_of(local_files([path], KEYS)) == [DOCUMENTS[2], f"Add one, and one.\n{cell}?\nTwo."]
    assert "missing values" in run_main(
        "--input", path, "--out", tmp_path / "out", *(f"--text-key={key}" for key in KEYS)
    )


@pytest.mark.parametrize(("value", "warns"), [("nan", True), ("None", True), ("Nantes", False)])
def test_missing_value_that_is_already_a_string_gets_a_warning(tmp_path, value, warns):
    path = write_rows(tmp_path / "a.jsonl", [ROWS[0] | {"input": value}] * 9)
    said = run_main("--input", path, "--out", tmp_path / "out", *(f"--text-key={key}" for key in KEYS))
    assert bool(re.search(f'warning: .*"{value}"', said)) == warns


@pytest.mark.parametrize("extension", [".json", ".jsonl", ".parquet", ".arrow"])
@pytest.mark.parametrize(("key", "speaker", "text"), [("messages", "role", "content"), ("chat", "from", "value")])
def test_advice_for_chats_gives_their_text(tmp_path, monkeypatch, extension, key, speaker, text):
    """The prompt is a string too, but training on it would leave out the answer."""
    monkeypatch.chdir(tmp_path)
    rows = [{"prompt": "Who is it?", key: [{speaker: "a", text: "Who is it?"}, {speaker: "b", text: "Me."}]}]
    error = run_main("--input", write_rows(tmp_path / f"a{extension}", rows), "--out", tmp_path / "out", returncode=2)
    assert not re.search("--text-key|--skip-bad", error)

    eval(error[error.index("dataset.map") :], {"dataset": datasets.Dataset.from_list(rows)})
    assert documents_of(local_files(["chats.jsonl"], "text")) == ["a: Who is it?\nb: Me."]


def test_advice_for_a_tokenized_dataset_gives_its_tokens(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    dataset = datasets.Dataset.from_dict({"input_ids": [[5, 6], [7]], "attention_mask": [[1, 1], [1]]})
    dataset.save_to_disk("saved")
    with pytest.raises(ValueError, match=r"saved/train\.bin: .*input_ids"):
        TokenDataset("saved", 8, seed=0)

    error = run_main("--input=saved", "--out=out", cwd=".", returncode=2)
    assert not re.search("--text-key|--skip-bad", error)
    eval(re.search(r"np\.concatenate.*'train.bin'\)", error)[0], {"np": np, "dataset": dataset})
    assert np.fromfile("train.bin", "<u2").tolist() == [5, 6, 7]


def documents_in(out, encoding):
    tokens = np.concatenate([np.fromfile(out / f"{split}.bin", "<u2") for split in ("train", "val")])
    pieces = np.split(tokens, np.flatnonzero(tokens == encoding.eot_token) + 1)
    return sorted(encoding.decode(piece[:-1].tolist()) for piece in pieces[:-1])


@pytest.mark.parametrize("extension", [".json", ".jsonl", ".csv", ".parquet", ".arrow", ".txt"])
def test_marker_is_the_end_of_text_token_in_every_format(tmp_path, extension):
    text = "Who is it?<|endoftext|>Me.<|endoftext|>"
    path = tmp_path / f"a{extension}"
    if extension == ".txt":
        path.write_text(f"{text}\n" * 9)
    else:
        write_rows(path, [{"text": text}] * 9)

    assert "warning" not in run_main("--input", path, "--lines", "--out", tmp_path / "out")
    assert documents_in(tmp_path / "out", gpt2_encoding()) == ["Me."] * 9 + ["Who is it?"] * 9


def test_end_marker_of_another_tokenizer_gets_a_warning(tmp_path):
    path = write_rows(tmp_path / "a.jsonl", [{"text": "The ferry leaves.</s>"}] * 9)
    assert re.search("warning: .*</s>", run_main("--input", path, "--out", tmp_path / "out"))
