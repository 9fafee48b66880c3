"""A command replaces the file that --out names and its own earlier output, nothing else."""

import os
from pathlib import Path

import pytest

from scripts import plot, predict, topology
from tests.support.launcher import ROOT
from tests.support.run_dirs import write_run

pytestmark = pytest.mark.extended

COMMANDS = {  # The default output of each command, with its main function and arguments.
    "run/loss.png": (plot.main, ["run"]),
    "predict.png": (predict.main, [str(ROOT / "config/gpt2-small.toml"), "--nodes=1", "--gpus=1"]),
    "topology.svg": (topology.main, ["--nodes=2", "--gpus=1"]),
}


@pytest.fixture(autouse=True)
def in_directory_with_a_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_run(tmp_path / "run")


@pytest.mark.parametrize("default", COMMANDS)
def test_users_file_is_replaced_only_if_named(refusal, default):
    main, arguments = COMMANDS[default]
    Path(default).write_text("mine")
    assert f"--out {default}" in refusal(main, *arguments, after_table=main is plot.main)
    assert Path(default).read_text() == "mine"

    assert main([*arguments, "--out", default]) == 0
    assert Path(default).stat().st_size > 1000
    assert main(arguments) == 0  # Now the file is the command's own.


@pytest.mark.parametrize("link", [os.symlink, os.link])
def test_default_output_never_changes_a_linked_file(tmp_path, link):
    assert plot.main(["run", "--out", "paper.png"]) == 0
    figure = Path("paper.png").read_bytes()
    link(tmp_path / "paper.png", "run/loss.png")
    plot.main(["run", "--panels"])
    assert Path("paper.png").read_bytes() == figure


def test_added_extension_does_not_replace_another_file(refusal):
    Path("photo.png").write_text("mine")
    assert "photo.png" in refusal(plot.main, "run", "--out", "photo", after_table=True)
    assert Path("photo.png").read_text() == "mine"


def test_failed_plot_keeps_the_old_file(monkeypatch, refusal):
    def fail_halfway(_figure, file, **_):
        if isinstance(file, Path):
            file.write_bytes(b"half")
        raise OSError("No space left on device")

    Path("a.png").write_text("older")
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", fail_halfway)
    refusal(plot.main, "run", "--out", "a.png", after_table=True)
    assert Path("a.png").read_text() == "older"


def test_named_link_or_pipe_is_written_to_and_kept():
    Path("link.svg").symlink_to("target.svg")
    os.mkfifo("pipe.svg")
    reader = os.open("pipe.svg", os.O_RDONLY | os.O_NONBLOCK)
    for name in ("link.svg", "pipe.svg"):
        assert plot.main(["run", "--out", name]) == 0
    assert Path("link.svg").is_symlink()
    assert Path("pipe.svg").is_fifo()
    assert os.read(reader, 5) == Path("target.svg").read_bytes()[:5] == b"<?xml"
    os.close(reader)


@pytest.mark.parametrize("default", COMMANDS)
def test_dangling_link_is_named_with_its_target(tmp_path, refusal, default):
    main, arguments = COMMANDS[default]
    Path("plots").symlink_to("scratch")
    line = refusal(main, *arguments, "--out", "plots/a.png", after_table=main is plot.main)
    assert " plots " in line
    assert f"{tmp_path}/scratch" in line
