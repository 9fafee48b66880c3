"""A repeated --text-key joins several fields of a record into one document, in every format."""

import csv
import json
import pickle
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from data.prepare.sources import hub_dataset, local_files
from data.tokenizer import gpt2_encoding
from tests.unit.data.commands import run_main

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
