"""scripts/common/run_files.py: reading runs, and loading a model as the docs show."""

import json
import re

from config import load_config
from scripts.common.run_files import read_run
from tests.support.launcher import ROOT
from tests.support.models import save_model


def test_missing_token_counts_come_from_the_configuration(tmp_path):
    """A run that an older version began has "tokens" only in its later records."""
    (tmp_path / "config.toml").write_text(
        load_config(ROOT / "config/quickstart.toml", ["train.global_batch_size=32"]).to_toml()
    )
    evaluations = [{"step": 10}, {"step": 20, "tokens": 999}]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(e) + "\n" for e in evaluations))
    assert [e["tokens"] for e in read_run(tmp_path).evaluations] == [10 * 32 * 128, 999]


def test_emergency_checkpoint_tells_the_data_but_not_the_number_of_workers(tmp_path):
    def write_index(name, n_files, **about):
        position = {"order": "a; random", "datasets": [{"train": "a", "val": "b"}]}
        index = {"about": {"data_position": position, **about}, "workers": [{}] * n_files}
        (tmp_path / "checkpoint" / name).mkdir(parents=True)
        (tmp_path / "checkpoint" / name / "index.json").write_text(json.dumps(index))

    (tmp_path / "config.toml").write_text(load_config(ROOT / "config/quickstart.toml", []).to_toml())
    write_index("step-000000018-left", 1, left=True)
    run = read_run(tmp_path)
    assert (run.n_workers, run.data) == (None, ("a", "b"))

    write_index("step-000000015", 4)
    assert read_run(tmp_path).n_workers == 4


def test_python_example_in_the_docs_generates_text(tmp_path, monkeypatch, capsys):
    (tmp_path / "log/run").mkdir(parents=True)
    save_model(tmp_path / "log/run/best_model.pth", vocab_size=50257)
    monkeypatch.chdir(tmp_path)
    [code] = re.findall("```python\n(.*?)```", (ROOT / "docs/models.md").read_text(), re.DOTALL)
    exec(code.replace("<run>", "run"), {})
    assert len(capsys.readouterr().out) > 20
