"""scripts/run_files.py: a run is read as its files say."""

import json
import re

from config import load_config
from scripts.run_files import read_run
from tests.launcher import ROOT
from tests.models import save_model


def test_tokens_of_a_changed_batch_are_kept(tmp_path):
    """Older runs have no "tokens" in their first lines: there the configuration gives them."""
    (tmp_path / "config.toml").write_text(
        load_config(ROOT / "config/quickstart.toml", ["train.global_batch_size=32"]).to_toml()
    )
    evaluations = [{"step": 10}, {"step": 20, "tokens": 999}]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(e) + "\n" for e in evaluations))
    assert [e["tokens"] for e in read_run(tmp_path).evaluations] == [10 * 32 * 128, 999]


def test_code_of_the_page_lets_a_model_write(tmp_path, monkeypatch, capsys):
    (tmp_path / "log/run").mkdir(parents=True)
    save_model(tmp_path / "log/run/best_model.pth", vocab_size=50257)
    monkeypatch.chdir(tmp_path)
    [code] = re.findall("```python\n(.*?)```", (ROOT / "docs/models.md").read_text(), re.DOTALL)
    exec(code.replace("<run>", "run"), {})
    assert len(capsys.readouterr().out) > 20
