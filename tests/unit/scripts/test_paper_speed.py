"""scripts/lab/paper_speed.py: its scaling, and its stored results. tests/system/test_netlab.py runs it."""

import re

import pytest

from config import load_config
from scripts import netlab
from scripts.lab import paper_speed
from tests.support.launcher import ROOT

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("setup", paper_speed.SETUPS)
def test_scale_model_keeps_the_ratios_of_gpt2_on_a100s(setup, tmp_path):
    args = netlab.parse_args(paper_speed.netlab_command(setup, compute_ms=900, n_rounds=1).split())
    cfg = load_config("/dev/null", netlab.common_overrides(args, tmp_path))
    model_mb = 4e-6 * cfg.model.n_parameters(cfg.train.context_length)

    def all_reduce_s(mb, n, mbit):
        return 2 * (n - 1) / n * 8 * mb / mbit

    scaled_s = all_reduce_s(model_mb, args.nodes * args.procs, float(args.bandwidth[0].removesuffix("mbit")))
    real_s = all_reduce_s(497.5, 4 * setup.n_nodes, 1000 * setup.gbit)
    assert scaled_s / 0.9 == pytest.approx(real_s / 0.178, rel=0.02)
    assert model_mb / args.bucket_mb == pytest.approx(497.5 / 25, rel=0.02)
    assert 4e-6 * cfg.model.vocab_size * cfg.model.n_embd / model_mb == pytest.approx(0.31, abs=0.01)


def test_page_shows_the_stored_results(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(paper_speed, "measure", lambda _, command: pytest.fail(f"not stored: {command}"))
    assert paper_speed.main([f"--json={ROOT}/docs/results/paper-speed.json", f"--png={tmp_path}/a.png"]) == 0

    page = (ROOT / "docs/results/cluster.md").read_text(encoding="utf-8")
    _times, _costs, summary = [text for text in capsys.readouterr().out.split("\n\n") if text.startswith("|")]
    assert summary in page


def test_readme_quotes_the_speedups_over_ddp_with_one_process_per_node():
    stored = paper_speed.read_results(ROOT / "docs/results/paper-speed.json")
    readme, _ = (ROOT / "README.md").read_text(encoding="utf-8").split("## For your own work")

    def results_of(setup):
        return stored[paper_speed.netlab_command(setup, compute_ms=1800, n_rounds=3)]

    for gbit in (100, 25, 10):
        gossip = results_of(paper_speed.Setup(gbit))[paper_speed.GOSSIP]
        ddp = results_of(paper_speed.Setup(gbit, (paper_speed.DDP, paper_speed.DDP_16BIT), n_processes=1))

        [row] = [line for line in readme.splitlines() if line.startswith(f"| {gbit} Gbit/s")]
        quoted = re.findall(r"\d\.\d+", row)
        assert quoted == [f"{result['ms'] / gossip['ms']:.2f}" for result in ddp.values()]


@pytest.mark.parametrize("text", ["notes", "[1]", '{"options": {}, "measured": {}}'])
def test_another_file_is_not_overwritten(tmp_path, refusal, text):
    path = tmp_path / "other.json"
    path.write_text(text)
    assert str(path) in refusal(paper_speed.main, "--json", str(path))
    assert path.read_text() == text
