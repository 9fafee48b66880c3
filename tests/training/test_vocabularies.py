"""Every kind of tokenizer works in sample.py, evaluate.py and export_hf.py, and is preserved by training."""

import json
import os
import pickle
import re
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from transformers import AutoModelForCausalLM, AutoTokenizer

from data.loader import TokenDataset
from data.prepare.pipeline import Job, prepare
from data.prepare.sources import local_files
from data.tokenizer import encode_by, encode_marked, encoding_of_model, gpt2_encoding
from data.vocabulary import OwnEncoding, keep_encoding, read_encoding
from decent.files.models import list_vocabularies
from scripts import evaluate, export_hf, sample
from scripts.load_model import load_gpt
from tests.support.checkpoints import run_in
from tests.support.launcher import ROOT
from tests.support.models import CONTEXT, save_llama, save_model
from tests.support.vocabularies import (
    IDS,
    KINDS,
    byte_pairs,
    write_characters,
    write_older_files,
)
from tests.unit.data.commands import run_main
from tests.unit.data.token_formats import write_shards

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("kind", KINDS)
def test_text_round_trips_with_every_tokenizer(kind, tmp_path, capsys, monkeypatch):
    model, hf, corpus = (tmp_path / name for name in ("model", "hf", "corpus"))
    write, vocab_size, text, end = KINDS[kind]
    model.mkdir()
    write(model)
    save_model(model / "best_model.pth", vocab_size=vocab_size, bias=kind == "gpt2")
    save_model(tmp_path / "gpt2.pth", vocab_size=50257)
    gpt, encoding = load_gpt(str(model), "cpu")
    ids, ends = encoding.encode_ordinary(text), [] if end is None else [end]
    assert (encoding.eot_token, encoding.n_vocab) == (end, vocab_size)
    assert encoding.decode(ids).strip() == text.strip()
    long = f"{text} " * (52_000 // len(text))  # It is encoded in parts, because it has more than 50,000 characters.
    assert encode_by(encoding, long, is_whole=False).tolist() == encoding.encode_ordinary(long)

    assert export_hf.main([str(model), str(hf)]) == 0
    tokenizer, theirs = AutoTokenizer.from_pretrained(hf), AutoModelForCausalLM.from_pretrained(hf)
    assert tokenizer(text, add_special_tokens=False)["input_ids"] == ids
    assert len(tokenizer("the " * 100, truncation=True)["input_ids"]) == CONTEXT
    assert tokenizer.eos_token_id == theirs.config.eos_token_id == end
    x = torch.tensor([[*ends, *ids][:CONTEXT]])
    assert theirs(x, labels=x).loss.item() == pytest.approx(gpt(x[:, :-1], x[:, 1:])[1].item(), rel=1e-5)

    corpus.mkdir()
    keep_encoding(read_encoding(model, vocab_size), corpus)
    if kind == "gpt2":  # its model reads a corpus in the small vocabulary, and that one's model a corpus of GPT-2's
        meta = json.loads((ROOT / "tests/files/b923e09/corpus/meta.json").read_text())
        (corpus / "meta.json").write_text(json.dumps({**meta, "vocab_size": 4096}))
    spelled = {"gpt2": gpt2_encoding(4096), "gpt2-4096": gpt2_encoding()}.get(kind, encoding)
    tokens = [*encode_by(spelled, ""), *encode_by(spelled, text, is_whole=False)]
    np.array(tokens, "<u2").tofile(corpus / "a.bin")
    (tmp_path / "a.txt").write_text(text)
    capsys.readouterr()
    is_exact = encoding.decode(ids) == text  # some tokenizers add a space, or lose one
    for source in (model, hf, tmp_path / "gpt2.pth") if is_exact else (model, hf):
        for file in (tmp_path / "a.txt", corpus / "a.bin"):
            assert evaluate.main([str(source), str(file), "--device=cpu"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines == [lines[0]] * 4 + lines[4:5] * 2

    starts = []
    monkeypatch.setattr(
        "model.GPT.generate", lambda _, x, *__, **___: starts.append(x[0].tolist()) or map(torch.tensor, ids)
    )
    assert sample.main([str(model), "--prompt", text]) == 0
    assert capsys.readouterr().out == text + encoding.decode([*ids, *ids])[len(encoding.decode(ids)) :] + "\n"
    assert starts == [[*ends, *ids]]


@pytest.mark.parametrize(
    ("content", "vocab_size", "message"),
    [
        ("version https://git-lfs.github.com/spec/v1", 300, "git lfs pull"),
        ("{", 300, "cannot load the tokenizer"),
        ("", 300, "300 tokens"),
        ("", 52000, "52000 tokens"),
    ],
)
def test_tokens_that_do_not_fit_are_named(tmp_path, refusal, content, vocab_size, message):
    save_model(tmp_path / "best_model.pth", vocab_size=vocab_size)
    (tmp_path / "config.json").write_text("{}")
    if content:
        (tmp_path / "tokenizer.json").write_text(content)
    assert message in refusal(sample.main, tmp_path)


def test_foreign_model_with_fewer_embeddings_than_tokens_is_refused(tmp_path):
    save_llama(tmp_path, vocab_size=299)
    byte_pairs().save(str(tmp_path / "tokenizer.json"))
    with pytest.raises(ValueError, match="299 embeddings"):
        load_gpt(str(tmp_path), "cpu")


@pytest.fixture(params=["run", "nanogpt"])
def trained(request, tmp_path, monkeypatch):
    """Folder of an untrained model with a padded vocabulary, which names its corpus in its own way."""
    monkeypatch.chdir(tmp_path)
    for folder in ("data/chars", "log/a", "out"):
        Path(folder).mkdir(parents=True)
    write_characters(Path("data/chars"))
    state = save_model(Path("log/a/best_model.pth"), vocab_size=64).state_dict()
    if request.param == "run":
        Path("log/a/config.toml").write_text('data_dir = "./data/chars"')
        return "log/a"
    args = {"n_layer": 2, "n_head": 2, "n_embd": 8, "block_size": CONTEXT, "vocab_size": 64}
    model = {f"transformer.{name}": p for name, p in state.items()}
    torch.save({"model": model, "model_args": args, "config": {"dataset": "chars"}}, "out/ckpt.pt")
    return "out"


def test_model_writes_the_characters_of_its_corpus(trained, capsys, refusal):
    for prompt in ("", "the rain"):
        assert sample.main([trained, "--prompt", prompt, "--tokens=60", "--temperature=2", "--device=cpu"]) == 0
        said = capsys.readouterr().out
        assert said.startswith(prompt)
        assert len(said) == len(prompt) + 60 + 1
        assert len(set(said)) > 9
        assert set(said) <= IDS.keys()
    assert "'X'" in refusal(sample.main, trained, "--prompt", "the X")


def test_run_directory_has_the_tokenizer_of_its_latest_dataset(tmp_path):
    """A resumed run keeps its tokenizer, however, if the dataset does not name one."""
    own, of_gpt2 = tmp_path / "own", tmp_path / "gpt2"
    for corpus in (own, of_gpt2):
        corpus.mkdir()
        write_characters(corpus)
    (of_gpt2 / "meta.pkl").unlink()
    said = TokenDataset(own, 8, seed=1).description
    assert f"model.vocab_size = {len(IDS)} " in said
    for corpus, resumes, ids in ((own, False, IDS), (of_gpt2, True, IDS), (of_gpt2, False, {})):
        TokenDataset(corpus, 8, seed=1).write_vocabulary(tmp_path, resumes=resumes)
        assert getattr(read_encoding(tmp_path), "ids", {}) == ids


class Attack:
    def __reduce__(self):
        return os.mkdir, ("attacked",)


@pytest.mark.parametrize("meta", [{"stoi": Attack()}, {"stoi": {"a": Attack()}}, {"vocab_size": 65}, {"stoi": 5}, []])
def test_malicious_or_invalid_meta_pkl_is_ignored(tmp_path, monkeypatch, meta):
    monkeypatch.chdir(tmp_path)
    Path("meta.pkl").write_bytes(pickle.dumps(meta))
    assert read_encoding(tmp_path) is None
    assert [path.name for path in tmp_path.iterdir()] == ["meta.pkl"]


@given(st.sets(st.text(st.characters(codec="utf-8"), min_size=1), min_size=1), st.data())
def test_any_text_of_known_tokens_is_written_back(tokens, data):
    letters = {c for token in tokens for c in token}
    encoding = OwnEncoding({token: i for i, token in enumerate(sorted(tokens | letters))})
    text = "".join(data.draw(st.lists(st.sampled_from(sorted(tokens)))))
    assert encoding.decode(encoding.encode_ordinary(text)) == text


def test_fine_tuned_run_keeps_the_tokenizer_of_the_initial_model(launcher, tmp_path):
    """The run, or best_model.pth alone, still works after a move, without the dataset and the initial model."""
    model, corpus = tmp_path / "model", tmp_path / "corpus"
    model.mkdir()
    write_older_files(model)
    save_model(model / "best_model.pth", vocab_size=302)
    (tmp_path / "a.txt").write_text("<|user|>The rain falls.\n" * 200)
    prepare(Job(local_files([f"{tmp_path}/a.txt"], "text"), 1, encoding=encoding_of_model(str(model))), corpus)
    sizes = ("model.n_layers=2", "model.n_embd=8", "model.vocab_size=302", "train.n_steps=3")
    refused = launcher.run(f"init_from={model}", *sizes, code=2)
    assert f" --tokenizer {model} --input FILES" in refused.stderr[0]
    run = launcher.run(f"init_from={model}", f"data_dir={corpus}", *sizes, code=0)
    assert any("; train: " in line and " (tokenizer: own-" in line for line in run.log)
    shutil.rmtree(corpus)
    shutil.rmtree(model)
    moved = run.dir.rename(tmp_path / "moved")
    alone = shutil.copy(moved / "best_model.pth", tmp_path / "alone.pth")
    for source in (moved, moved / "checkpoint", alone):
        assert load_gpt(str(source), "cpu")[1].encode_ordinary("<|user|>") == [301]


def test_tokenizer_option_finds_what_the_other_commands_find(trained):
    """Neither source stores the vocabulary: it is in the dataset that the model names."""
    for source in (trained, *map(str, Path(trained).glob("*.pt*"))):
        assert encoding_of_model(source).ids == load_gpt(source, "cpu")[1].ids == IDS


@pytest.mark.parametrize("vocab_size", [4096, 50304])
def test_tokenizer_option_takes_a_model_with_gpt2s_tokenizer(tmp_path, vocab_size):
    save_model(tmp_path / "best_model.pth", vocab_size=vocab_size)
    assert encoding_of_model(str(tmp_path)).name == load_gpt(str(tmp_path), "cpu")[1].name


@pytest.mark.parametrize("encoding", [partial(gpt2_encoding, 4096), gpt2_encoding, lambda: OwnEncoding(IDS)])
def test_tokenizer_option_takes_a_prepared_dataset(tmp_path, encoding):
    (tmp_path / "a.txt").write_text("".join(IDS) * 200)
    prepare(Job(local_files([f"{tmp_path}/a.txt"], "text"), 1, encoding=encoding()), tmp_path / "dataset")
    assert encoding_of_model(str(tmp_path / "dataset")).name == encoding().name


def test_tokenizer_option_takes_a_file(tmp_path):
    tokenizer = byte_pairs()
    for name in ("single", "pair", "renamed", "characters"):
        (tmp_path / name).mkdir()
    tokenizer.save(str(tmp_path / "single/tokenizer.json"))
    tokenizer.save(str(tmp_path / "renamed/bpe-300.json"))
    tokenizer.model.save(str(tmp_path / "pair"))
    write_characters(tmp_path / "characters")

    for name in ("single/tokenizer.json", "renamed/bpe-300.json", "pair/vocab.json", "pair/merges.txt"):
        encoding = encoding_of_model(f"{tmp_path}/{name}")
        assert (encoding.ids, encoding.eot_token) == (tokenizer.get_vocab(), 0)
    assert encoding_of_model(f"{tmp_path}/characters/meta.pkl").ids == IDS

    (tmp_path / "spiece.model").write_bytes(b"\n\x0e\n\x05<unk>")
    with pytest.raises(ValueError, match=r"spiece\.model: .*save_pretrained"):
        encoding_of_model(f"{tmp_path}/spiece.model")


def test_tokenizer_of_a_parent_directory_is_not_taken(tmp_path):
    byte_pairs().save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "empty").mkdir()
    with pytest.raises(ValueError, match=f"^{tmp_path}/empty: "):
        encoding_of_model(f"{tmp_path}/empty")


def test_checkpoint_of_transformers_trainer_has_the_tokenizer_of_its_output_directory(tmp_path):
    checkpoint = tmp_path / "checkpoint-500"
    checkpoint.mkdir()
    save_model(checkpoint / "best_model.pth", vocab_size=64)
    keep_encoding(OwnEncoding(IDS), tmp_path)
    assert encoding_of_model(str(checkpoint)).ids == load_gpt(str(checkpoint), "cpu")[1].ids == IDS


def test_checkpoint_on_another_disk_has_the_tokenizer_of_its_run(tmp_path):
    for folder in ("run", "scratch/step-000000001"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "run/checkpoint").symlink_to(tmp_path / "scratch")
    (tmp_path / "run/config.toml").write_text('data_dir = "gone"')
    keep_encoding(OwnEncoding(IDS), tmp_path / "run")
    assert encoding_of_model(f"{tmp_path}/run/checkpoint/step-000000001").ids == IDS


def test_tokenizer_of_a_run_is_found_without_reading_its_model(tmp_path, monkeypatch):
    save_model(tmp_path / "best_model.pth", vocab_size=64)
    (tmp_path / "config.toml").write_text('data_dir = "gone"\n[model]\nvocab_size = 64')
    keep_encoding(OwnEncoding(IDS), tmp_path)
    monkeypatch.setattr(torch, "load", lambda *_, **__: pytest.fail("the checkpoint was read"))
    assert encoding_of_model(str(tmp_path)).ids == IDS


@pytest.mark.parametrize("name", ["gpt2", "r50k_base", "openai-community/gpt2"])
def test_gpt2s_tokenizer_has_several_names(name, monkeypatch):
    monkeypatch.setattr("decent.files.models.download_model", lambda *_: pytest.fail("the Hub was asked"))
    assert encoding_of_model(name) is gpt2_encoding()


@pytest.mark.parametrize(
    ("end", "files"),
    [
        ("<|end_of_text|>", {}),
        ("<eos>", {}),
        ("[EOS]", {}),
        ("<stop>", {"config.json": {"eos_token_id": [0]}}),
        ("<stop>", {"tokenizer_config.json": {"sep_token": "<stop>"}}),
    ],
)
def test_end_of_text_token_is_recognized(tmp_path, end, files):
    byte_pairs(end).save(str(tmp_path / "tokenizer.json"))
    for name, table in files.items():
        (tmp_path / name).write_text(json.dumps(table))
    encoding = encoding_of_model(str(tmp_path))
    assert encode_marked(encoding, "<|endoftext|>the").tolist() == [0, *encoding.encode_ordinary("the"), 0]


def test_end_of_text_token_of_a_character_vocabulary_is_recognized(tmp_path):
    (tmp_path / "meta.pkl").write_bytes(pickle.dumps({"stoi": {"a": 0, "<|endoftext|>": 1}}))
    assert read_encoding(tmp_path).eot_token == 1


def test_model_that_was_trained_without_an_end_of_text_token_gets_none(tmp_path):
    keep_encoding(OwnEncoding(byte_pairs("<eos>")), tmp_path)
    assert read_encoding(tmp_path).eot_token is None


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")  # fork() in a threaded process
def test_unknown_end_of_text_token_gets_a_warning_whose_advice_works(tmp_path):
    byte_pairs("<stop>").save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "a.txt").write_text("the rain<|endoftext|>" * 20)
    options = ("--input=a.txt", "--out=out", "--tokenizer=tokenizer.json")
    assert "eos_token" in run_main(*options, cwd=tmp_path)

    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": "<stop>"}')
    assert "warning" not in run_main(*options, cwd=tmp_path)
    assert np.fromfile(tmp_path / "out/val.bin", "<u2")[-1] == 0


def test_run_on_ids_that_cannot_be_gpt2s_is_refused_until_their_tokenizer_is_beside_them(tmp_path, refusal):
    shards = write_shards(tmp_path / "shards", [np.arange(9000) % 1024] * 2)
    save_model(tmp_path / "best_model.pth")
    (tmp_path / "config.toml").write_text(f'data_dir = "{shards}"')
    assert f"{shards}/" in refusal(sample.main, tmp_path, "--tokens=1")

    keep_encoding(OwnEncoding({chr(256 + i): i for i in range(1024)}), shards)
    assert sample.main([str(tmp_path), "--tokens=1"]) == 0


@pytest.fixture(scope="module")
def tokenizer_dirs(tmp_path_factory):
    """Return directories with a few tokens, by the tokenizer beside them."""
    root = tmp_path_factory.mktemp("tokenizers")
    folders = {
        name: write_shards(root / name, [np.arange(20)] * 2) for name in ("none", "gpt2", "gpt2+a", "gpt2+b", "own")
    }
    export_hf.write_tokens(gpt2_encoding(), CONTEXT, folders["gpt2"])
    for added in "ab":
        encoding = read_encoding(folders["gpt2"])
        encoding.tokenizer.add_special_tokens([f"<|{added}|>"])
        keep_encoding(OwnEncoding(encoding.tokenizer, {"chat_template": added}), folders[f"gpt2+{added}"])
    keep_encoding(OwnEncoding(IDS), folders["own"])
    return folders


@pytest.mark.parametrize(
    ("model", "corpus", "resumes", "n_vocab"),
    [
        ("none", "gpt2", False, 50257),
        ("gpt2", "gpt2+a", False, 50258),
        ("gpt2+a", "none", True, 50258),
        ("own", "none", True, len(IDS)),
        ("own", "none", False, None),
        ("none", "own", True, None),
        ("gpt2+a", "gpt2+b", True, None),
    ],
)
def test_dataset_must_have_the_models_tokens_but_either_may_add_some(tokenizer_dirs, model, corpus, resumes, n_vocab):
    dataset = TokenDataset(tokenizer_dirs[corpus], 8, seed=1)
    places = list_vocabularies(tokenizer_dirs[model])
    if n_vocab is None:
        with pytest.raises(ValueError, match=re.escape(f"{tokenizer_dirs[corpus]};")):
            dataset.take_tokens(model, places, resumes=resumes)
        return

    dataset.take_tokens(model, places, resumes=resumes)
    assert dataset.encoding.n_vocab == n_vocab
    assert dataset.encoding.settings.get("chat_template") == ("a" if n_vocab == 50258 else None)
    assert len(dataset.warnings) == (model == "own")


def test_branch_and_resume_check_and_keep_the_tokenizer_of_their_source(launcher, tmp_path):
    corpora = {name: write_shards(tmp_path / name, [np.arange(200) % 20] * 2) for name in ("first", "plain", "other")}
    first = OwnEncoding(IDS | {"<|user|>": len(IDS)}, {"chat_template": "{{ messages }}"})
    keep_encoding(first, corpora["first"])
    keep_encoding(OwnEncoding(IDS), corpora["plain"])
    keep_encoding(
        OwnEncoding({character.upper(): i for i, character in enumerate("abcdefghijklmnopqrst")}), corpora["other"]
    )
    source = run_in(tmp_path / "log", launcher, f"data_dir={corpora['first']}", "train.n_steps=3", code=0)

    branch = (f"checkpoint={source.dir}", "train.n_steps=4")
    other = f"data_dir={corpora['other']}"
    for refused in (launcher.run(*branch, other, code=2), run_in(tmp_path / "log", launcher, other, code=2)):
        assert f"--tokenizer {source.dir} " in refused.stderr[0]

    continued = launcher.run(*branch, f"data_dir={corpora['plain']}", code=0)
    for run in (source, continued):
        encoding = read_encoding(run.dir)
        assert (encoding.ids, encoding.settings) == (first.ids, first.settings)
