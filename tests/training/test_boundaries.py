"""The tokens around a document, from preparation through training to the export, with transformers as the oracle."""

import json
import shutil
import threading

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig, PreTrainedTokenizerFast

from data.loader import TokenDataset
from data.prepare.documents import Part
from data.tokenization.boundaries import Boundaries
from data.tokenizer import encoding_of_model
from data.vocabulary import put_in_front_, read_encoding
from scripts import evaluate, export_hf, sample
from tests.support.checkpoints import run_in, run_on_disks
from tests.support.faults.disks import LACKS_INITIAL_MODEL
from tests.support.launcher import CONFIG
from tests.support.models import llama_2_tokenizer, save_llama, save_model
from tests.support.samples import FILES
from tests.unit.data.commands import run_main

pytestmark = pytest.mark.extended

BOS, EOS, IM_END = 1, 2, 3
TEXT = "why not"
IDS = llama_2_tokenizer().encode(TEXT).ids
TEMPLATE = "{% for message in messages %}{{ message.content + eos_token }}{% endfor %}"

# Three kinds of model with one vocabulary: their bos_token and eos_token, and a document of their datasets.
TOKENS = {"base": ("</s>", "</s>"), "chat": ("<s>", "<|im_end|>"), "llama2": ("<s>", "</s>")}
DOCUMENTS = {"base": [*IDS, EOS], "chat": [*IDS, IM_END], "llama2": [BOS, *IDS, EOS]}


def save_source(directory, kind, **generation):
    backend = llama_2_tokenizer()
    if kind == "llama2":
        put_in_front_(backend, "<s>")
    bos, eos = TOKENS[kind]
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, bos_token=bos, eos_token=eos, chat_template=TEMPLATE)
    tokenizer.save_pretrained(directory)

    token_ids = {"bos_token_id": tokenizer.bos_token_id, "eos_token_id": tokenizer.eos_token_id}
    model = save_llama(directory, vocab_size=len(tokenizer), **token_ids)
    GenerationConfig(**token_ids | generation).save_pretrained(directory)
    return model


def prepare(source, out):
    (out.parent / "lines.txt").write_text(f"{TEXT}\n" * 40)
    return run_main("--input=lines.txt", "--lines", "--num-proc=1", "--tokenizer", source, "--out", out, cwd=out.parent)


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Return a directory with a model KIND and a dataset KIND-data for each kind."""
    root = tmp_path_factory.mktemp("boundaries")
    (root / "tune.toml").write_text(CONFIG.partition("[model]")[0])
    for kind in TOKENS:
        save_source(root / kind, kind)
        prepare(root / kind, root / f"{kind}-data")
    return root


@pytest.fixture
def output_of(capsys):
    def call(command, *arguments):
        capsys.readouterr()
        assert command.main(list(map(str, arguments))) == 0
        return capsys.readouterr()

    return call


def assert_loss(output, model, ids):
    ids = torch.tensor([ids])
    assert float(output.out.split()[0]) == pytest.approx(model(ids, labels=ids).loss.item(), abs=2e-4)


# --- Datasets ---


@pytest.mark.parametrize("kind", TOKENS)
def test_prepared_document_is_that_of_transformers_and_the_end_token(root, kind):
    tokenizer = AutoTokenizer.from_pretrained(root / kind)
    assert [*tokenizer.encode(TEXT), tokenizer.eos_token_id] == DOCUMENTS[kind]
    assert np.fromfile(root / f"{kind}-data/train.bin", "<u2").tolist() == DOCUMENTS[kind] * 36


@pytest.mark.linux  # Only forked workers get the patch.
def test_every_document_begins_once(root, tmp_path, monkeypatch):
    texts = [Part(TEXT), TEXT, f"{TEXT}<|endoftext|>{TEXT}<|endoftext|>", f"<s> {TEXT}"]
    expected = [BOS, *IDS, *IDS, EOS, *DOCUMENTS["llama2"] * 3]

    monkeypatch.setattr("data.prepare.pipeline._read_documents", lambda *_: iter(texts))
    for name in ("a.txt", "b.txt"):
        (tmp_path / name).write_text(name)
    run_main("--input=a.txt", "--val=b.txt", "--tokenizer", root / "llama2", "--out=data", cwd=tmp_path)
    assert np.fromfile(tmp_path / "data/train.bin", "<u2").tolist() == expected

    tokens, *_ = evaluate.join([(text, not isinstance(text, Part)) for text in texts], read_encoding(root / "llama2"))
    assert tokens[:].tolist() == expected[:-1]


@pytest.mark.parametrize("data", TOKENS)
@pytest.mark.parametrize("kind", [*TOKENS, "gpt2"])
def test_documents_and_bytes_are_counted_by_the_datasets_tokens(root, tmp_path, output_of, kind, data):
    model = root / kind
    if kind == "gpt2":
        model = tmp_path
        save_model(model / "best_model.pth", vocab_size=4096)

    output = output_of(evaluate, model, root / f"{data}-data/val.bin")
    assert "4 documents" in output.err
    n_unscored = len("wh") if kind == "gpt2" and data != "llama2" else 0
    assert f" {4 * len(TEXT) - n_unscored} bytes" in output.out


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        ([*IDS, EOS], Boundaries(None, EOS, (IM_END,))),
        ([*IDS, IM_END], Boundaries(None, IM_END)),
        ([BOS, *IDS, EOS], Boundaries(BOS, EOS, (IM_END,))),
        ([BOS, *IDS], Boundaries(BOS, EOS, (BOS, IM_END))),
    ],
)
def test_token_files_of_another_program_have_the_boundaries_that_they_contain(root, tmp_path, document, expected):
    shutil.copy(root / "llama2/tokenizer.json", tmp_path)
    for split in ("train", "val"):
        np.array(document * 5, "<u2").tofile(tmp_path / f"{split}.bin")

    dataset = TokenDataset(tmp_path, 8, seed=1)
    dataset.take_tokens("chat", [root / "chat"])
    assert dataset.encoding.boundaries == expected


# --- Models of other programs ---


@pytest.mark.parametrize("kind", TOKENS)
def test_model_and_its_export_are_scored_and_sampled_as_in_transformers(root, tmp_path, output_of, kind):
    model = AutoModelForCausalLM.from_pretrained(root / kind)
    tokenizer = AutoTokenizer.from_pretrained(root / kind)
    ids = [EOS, *IDS] if kind == "base" else tokenizer.encode(TEXT)
    (tmp_path / "a.txt").write_text(TEXT)

    output_of(export_hf, root / kind, tmp_path / "export")
    assert AutoTokenizer.from_pretrained(tmp_path / "export").encode(TEXT) == tokenizer.encode(TEXT)
    assert GenerationConfig.from_pretrained(tmp_path / "export").bos_token_id == tokenizer.bos_token_id

    continued = model.generate(torch.tensor([ids]), max_new_tokens=9)[0, len(ids) :].tolist()
    unprompted = model.generate(max_new_tokens=9)[0, 1:].tolist()
    for source in (root / kind, tmp_path / "export"):
        assert_loss(output_of(evaluate, source, tmp_path / "a.txt"), model, ids)
        for prompt, expected in ((TEXT, IDS + continued), ("", unprompted)):
            output = output_of(sample, source, "--temperature=0", "--tokens=9", "--prompt", prompt)
            assert output.out == tokenizer.decode(expected) + "\n"


@pytest.mark.parametrize("separator", [[BOS], [EOS, BOS]])
def test_documents_are_separated_as_the_model_has_learned(tmp_path, output_of, separator):
    model = save_source(tmp_path, "llama2")
    ids = [BOS, *IDS, *separator, *IDS]
    optimizer = torch.optim.Adam(model.parameters(), 3e-2)
    for _ in range(40):
        optimizer.zero_grad()
        model(torch.tensor([ids]), labels=torch.tensor([ids])).loss.backward()
        optimizer.step()
    model.save_pretrained(tmp_path)

    (tmp_path / "a.jsonl").write_text(f'"{TEXT}"\n' * 2)
    output = output_of(evaluate, tmp_path, tmp_path / "a.jsonl")
    assert_loss(output, model, ids)
    assert "2 documents" in output.err
    assert f"assumed to have learned documents of the form `<s>text{'</s>' * (EOS in separator)}`" in output.err
    assert output_of(sample, tmp_path, "--temperature=0", "--stop").out == f"{TEXT}\n"


@pytest.mark.parametrize(
    ("source", "exported"),
    [
        ({}, {}),
        ({"max_length": 4096, "max_new_tokens": 2048}, {}),
        ({"max_length": 30, "max_new_tokens": 9}, {"max_length": 30, "max_new_tokens": 9}),
        ({"eos_token_id": [IM_END, EOS, 999]}, {"eos_token_id": [EOS, IM_END]}),
        ({"eos_token_id": 270, "bos_token_id": 270}, {}),  # That is a letter.
        ({"do_sample": True, "top_p": 0.5}, {"do_sample": True, "top_p": 0.5}),
    ],
)
def test_export_keeps_the_decoding_settings_that_fit(tmp_path, output_of, source, exported):
    save_source(tmp_path, "base", **source)
    output_of(export_hf, tmp_path, tmp_path / "export")
    expected = {"max_length": 40, "bos_token_id": EOS, "eos_token_id": EOS} | exported
    assert json.loads((tmp_path / "export/generation_config.json").read_text()) == expected


def test_export_shows_a_clock_during_a_long_check(root, tmp_path, monkeypatch):
    is_shown = threading.Event()

    def check(*_, **__):
        assert is_shown.wait(60)

    monkeypatch.setattr(export_hf, "_QUIET_S", 0.01)
    monkeypatch.setattr(export_hf, "_require_same_logits", check)
    monkeypatch.setattr("sys.stderr.write", lambda text: "Checking" in text and is_shown.set())
    assert export_hf.main([str(root / "base"), str(tmp_path)]) == 0


# --- Fine-tuning ---


@pytest.mark.parametrize(("kind", "data"), [(kind, data) for kind in TOKENS for data in TOKENS])
def test_tuned_model_has_the_datasets_boundaries_and_its_sources_ends(root, launcher, tmp_path, output_of, kind, data):
    save_source(tmp_path / "source", kind, repetition_penalty=1.01)
    options = (f"init_from={tmp_path}/source", f"data_dir={root}/{data}-data", "train.optim.name=adamw")
    length = ("train.n_steps=60", "log.eval_interval=60", "train.lr_schedule.lr=3e-2")
    run = launcher.run(*options, *length, config=root / "tune.toml", code=0)
    assert any("Documents:" in line for line in run.log) == (kind != data)

    moved = shutil.copy(run.dir / "best_model.pth", tmp_path)
    export = tmp_path / "export"
    output_of(export_hf, moved, export)
    for source in (run.dir, run.dir / "checkpoint", moved, export):
        assert output_of(sample, source, "--temperature=0", "--stop").out == f"{TEXT}\n"
        assert encoding_of_model(str(source)).boundaries == read_encoding(run.dir).boundaries

    model = AutoModelForCausalLM.from_pretrained(export)
    assert model.generate()[0, 1:].tolist() == [*IDS, DOCUMENTS[data][-1]]
    assert set(np.ravel(model.generation_config.eos_token_id)) == {DOCUMENTS[data][-1], DOCUMENTS[kind][-1]}
    assert model.generation_config.repetition_penalty == pytest.approx(1.01)

    tokenizer = AutoTokenizer.from_pretrained(export)
    assert tokenizer.encode(TEXT) == DOCUMENTS[data][:-1]
    assert tokenizer.apply_chat_template([{"role": "user", "content": "a"}], tokenize=False) == "a" + TOKENS[kind][1]


def test_node_that_lacks_the_source_saves_its_ends_and_decoding_settings(root, launcher, tmp_path):
    save_source(tmp_path / "source", "chat", repetition_penalty=1.5)
    options = (f"init_from={tmp_path}/source", f"data_dir={root}/base-data", "train.n_steps=3")
    lacks_model = LACKS_INITIAL_MODEL.on_rank(1)

    disks = [tmp_path / "a", tmp_path / "b"]
    for run in run_on_disks(launcher, disks, *options, config=root / "tune.toml", first=lacks_model, code=0):
        encoding = read_encoding(run.dir / "best_model.pth")
        assert encoding.boundaries.ends == (EOS, IM_END)
        assert encoding.decoding == {"repetition_penalty": 1.5}


@pytest.mark.parametrize("end", [[], [EOS]], ids=["begin only", "both"])
def test_all_models_of_a_run_are_scored_as_its_dataset_has_it(root, launcher, tmp_path, output_of, monkeypatch, end):
    shutil.copy(root / "llama2/tokenizer.json", tmp_path)
    for split in ("train", "val"):
        np.array([BOS, *IDS, *end] * 20, "<u2").tofile(tmp_path / f"{split}.bin")
    options = (f"init_from={root}/llama2", f"data_dir={tmp_path}", "train.n_steps=3")
    run = launcher.run(*options, config=root / "tune.toml", code=0)
    output_of(export_hf, run.dir, tmp_path / "export")

    monkeypatch.setattr(evaluate, "_choose_next_token", None)
    (tmp_path / "a.jsonl").write_text(f'"{TEXT}"\n' * 2)
    for model in (run.dir, run.dir / "checkpoint", tmp_path / "export"):
        output = output_of(evaluate, model, tmp_path / "a.jsonl")
        assert f"; {len([*IDS, *end, BOS, *IDS])} tokens" in output.out
        assert "assumed" not in output.err
        assert "expects" not in output_of(evaluate, model, tmp_path / "val.bin").err


def test_tuning_on_documents_with_an_end_replaces_the_record_of_those_without():
    separated_by_begin = Boundaries(BOS, EOS, other_ends=(BOS,))
    assert separated_by_begin.trained_on(separated_by_begin).as_separated() == Boundaries(BOS, None)
    assert separated_by_begin.trained_on(Boundaries(BOS, EOS)).as_separated() == Boundaries(BOS, EOS)


# --- Stored files ---


def test_boundaries_and_decoding_settings_that_29816cf_saved_are_read():
    assert TokenDataset(FILES / "29816cf/data", 8, seed=1).encoding.boundaries == Boundaries(BOS, EOS)

    encoding = encoding_of_model(str(FILES / "29816cf/best_model.pth"))
    assert encoding.boundaries == Boundaries(BOS, EOS, other_ends=(IM_END,))
    assert encoding.decoding == {"repetition_penalty": 1.5}


def test_stored_export_of_a_run_is_not_probed(tmp_path, output_of):
    (tmp_path / "a.jsonl").write_text(f'"{TEXT}"\n' * 2)
    output = output_of(evaluate, FILES / "export", tmp_path / "a.jsonl")
    assert output.out == output_of(evaluate, FILES / "29816cf/best_model.pth", tmp_path / "a.jsonl").out
    assert "assumed" not in output.err


def test_dataset_and_model_from_before_begin_tokens_stay_without_them(tmp_path, output_of):
    old = shutil.copytree(FILES / "02de121-tokens", tmp_path / "old")
    assert TokenDataset(old / "data", 8, seed=1).encoding.boundaries == Boundaries(end=EOS)

    output_of(export_hf, old / "best_model.pth", tmp_path / "export")
    assert AutoTokenizer.from_pretrained(tmp_path / "export").encode(TEXT) == IDS
    (tmp_path / "a.txt").write_text(TEXT)
    for source in (old / "best_model.pth", tmp_path / "export"):
        output = output_of(evaluate, source, tmp_path / "a.txt")
        assert_loss(output, AutoModelForCausalLM.from_pretrained(tmp_path / "export"), [EOS, *IDS])


@pytest.mark.parametrize("is_old", [True, False])
def test_preparing_again_adds_the_begin_token_only_for_another_tokenizer(root, tmp_path, is_old):
    prepare(FILES / "02de121-tokens/data" if is_old else root / "base", tmp_path / "data")
    run_main("--input=lines.txt", "--lines", "--tokenizer", root / "llama2", "--out=data", cwd=tmp_path)
    assert (BOS in np.fromfile(tmp_path / "data/train.bin", "<u2")) != is_old


def test_resumed_run_keeps_its_boundaries_and_gains_those_that_it_lacks(root, launcher, tmp_path):
    def train(n_steps):
        options = (f"init_from={root}/chat", f"data_dir={root}/base-data", f"train.n_steps={n_steps}")
        run = run_in(tmp_path, launcher, *options, config=root / "tune.toml", code=0)
        assert read_encoding(run.dir).boundaries == Boundaries(end=EOS, other_ends=(IM_END,))
        return run

    train(3)
    run = train(4)
    shutil.copy(root / "chat-data/tokenizer_config.json", run.dir)  # Earlier versions saved the source's end token.
    train(5)
