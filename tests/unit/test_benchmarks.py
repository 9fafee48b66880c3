"""examples/benchmarks.py gives the scores of the harness's own `hf` model, on small local tasks."""

import json
import random
import re
from importlib.metadata import requires

import lm_eval
import pytest
import torch
from lm_eval.models.huggingface import HFLM
from lm_eval.tasks import TaskManager
from packaging.requirements import Requirement

from examples import benchmarks
from model import GPT
from scripts import export_hf
from scripts.load_model import load_gpt
from tests.support.launcher import ROOT
from tests.support.models import save_model

pytestmark = pytest.mark.extended

WORDS = ["the", "rain", "falls", "on", "a", "naïve", "cat", "antidisestablishment", "日本"]
TASKS = {
    "choice": {
        "output_type": "multiple_choice",
        "doc_to_text": "question",
        "doc_to_choice": "choices",
        "doc_to_target": "label",
        "metric_list": [{"metric": "acc"}, {"metric": "acc_norm"}],
    },
    "perplexity": {
        "output_type": "loglikelihood_rolling",
        "doc_to_text": "",
        "doc_to_target": "text",
        "metric_list": [{"metric": "bits_per_byte"}],
    },
    "last_word": {
        "output_type": "loglikelihood",
        "doc_to_text": "question",
        "doc_to_target": " rain",
        "metric_list": [{"metric": "perplexity", "aggregation": "perplexity", "higher_is_better": False}],
    },
    "writing": {"output_type": "generate_until", "doc_to_text": "question", "doc_to_target": "text"},
}
SCORED = ["choice", "perplexity"]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """Provide a directory with the tasks and a model. Some texts exceed its context, and some choices are one token."""
    directory = tmp_path_factory.mktemp("benchmarks")
    save_model(directory / "best_model.pth")
    generator = random.Random(0)

    def draw(n_words):
        return " ".join(generator.choices(WORDS, k=n_words))

    documents = [
        {"question": draw(i), "choices": ["rain", "cat", draw(3)], "label": i % 3, "text": draw(1 + 3 * i)}
        for i in range(14)
    ]
    (directory / "test.jsonl").write_text("".join(json.dumps(document) + "\n" for document in documents))

    files = {"data_files": {"test": str(directory / "test.jsonl")}, "cache_dir": str(directory / "cache")}
    for name, task in TASKS.items():
        source = {"task": name, "dataset_path": "json", "dataset_kwargs": files, "test_split": "test"}
        (directory / f"{name}.yaml").write_text(json.dumps(source | task))
    return directory


@pytest.fixture(autouse=True)
def only_local_tasks(monkeypatch):
    """Listing the harness's thousands of tasks takes seconds, and loading a dataset would report to the Hub."""
    monkeypatch.setattr(benchmarks, "TaskManager", lambda include_path: list_tasks(include_path))
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)


def list_tasks(directory):
    return TaskManager(include_path=str(directory), include_defaults=False)


def score(model, directory):
    """Return the metrics, and the answer to every request as one tensor."""
    results = lm_eval.simple_evaluate(model, tasks=SCORED, task_manager=list_tasks(directory), bootstrap_iters=0)
    answers = [torch.tensor(sample["resps"]).flatten() for task in SCORED for sample in results["samples"][task]]
    return results["results"], torch.cat(answers)


def test_gpt2_gets_the_scores_of_its_export_in_no_more_passes(directory, tmp_path):
    assert export_hf.main([str(directory), str(tmp_path / "export")]) == 0
    reference = HFLM(str(tmp_path / "export"), device="cpu", batch_size=4)
    gpt, encoding = load_gpt(str(directory), "cpu")

    expected_shapes, shapes = [], []
    reference.model.register_forward_pre_hook(lambda _, inputs: expected_shapes.append(inputs[0].shape))
    gpt.register_forward_pre_hook(lambda _, inputs: shapes.append(inputs[0].shape))
    expected_metrics, expected = score(reference, directory)
    metrics, answers = score(benchmarks.Harnessed(gpt, encoding, batch_size=4), directory)

    torch.testing.assert_close(answers, expected, rtol=1e-5, atol=1e-4)
    for task in SCORED:
        assert metrics[task] == pytest.approx(expected_metrics[task])
    assert len(shapes) <= len(expected_shapes)
    assert sum(shape.numel() for shape in shapes) <= sum(shape.numel() for shape in expected_shapes)


@pytest.mark.parametrize("gives_all_for_targets", [True, False])
def test_model_that_gives_only_its_last_logits_gets_the_same_scores(directory, monkeypatch, gives_all_for_targets):
    model = benchmarks.Harnessed(*load_gpt(str(directory), "cpu"))
    _, expected = score(model, directory)
    forward = GPT.forward

    def last_logits(gpt, idx, targets=None):
        logits, _ = forward(gpt, idx)
        if targets is None:
            return logits[:, -1:], None
        return (logits if gives_all_for_targets else None), torch.zeros(())

    monkeypatch.setattr(GPT, "forward", last_logits)
    torch.testing.assert_close(score(model, directory)[1], expected, rtol=1e-5, atol=1e-4)


def test_command_scores_an_architecture_that_cannot_be_exported(directory, monkeypatch, capsys):
    def print_table():
        assert benchmarks.main([str(directory), "--tasks=perplexity,choice", f"--include-path={directory}"]) == 0
        return capsys.readouterr().out

    original = print_table()
    monkeypatch.setattr("model.MLP.forward", lambda mlp, x: mlp.c_proj(mlp.c_fc(x).relu().square()))
    edited = print_table()
    assert "bits_per_byte" in edited
    assert "acc_norm" in edited
    assert edited != original


def test_error_of_a_perplexity_is_estimated_without_a_pool_of_processes(directory, monkeypatch, capsys):
    monkeypatch.setenv("DISABLE_MULTIPROC", "")
    monkeypatch.setattr("multiprocessing.Pool", lambda *_: pytest.fail("each process would import torch"))
    assert benchmarks.main([str(directory), "--tasks=last_word", f"--include-path={directory}"]) == 0
    assert re.search(r"perplexity.*\d.*±.*\d", capsys.readouterr().out)


def test_manual_installs_what_the_harnesss_own_model_imports():
    [wanted] = map(Requirement, re.findall(r"pip install '?(lm_eval[^'\s]*)", (ROOT / "docs/models.md").read_text()))
    needs = map(Requirement, requires(wanted.name) or [])
    names = {
        need.name for need in needs for extra in wanted.extras if need.marker and need.marker.evaluate({"extra": extra})
    }
    assert {"transformers", "accelerate"} <= names


@pytest.mark.parametrize(
    ("option", "words"), [("--tasks=chioce", "chioce"), ("--tasks=writing", "export"), ("--batch-size=0", "at least 1")]
)
def test_invalid_input_ends_with_one_line(directory, capsys, option, words):
    assert benchmarks.main([str(directory), "--tasks=choice", f"--include-path={directory}", option]) == 2
    assert words in capsys.readouterr().err.splitlines()[-1]
