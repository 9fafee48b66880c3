"""A run keeps its program as a zip, without the files that may hold tokens."""

import compileall
import os
import re
import shutil
import stat
import subprocess
import sys
from zipfile import ZIP_DEFLATED, ZipFile

import pytest

from tests.support import recipes
from tests.support.checkpoints import assert_equal, saved_states
from tests.support.injection import inject
from tests.support.launcher import ROOT, Run
from tests.support.skips import skip_unless_git_checkout

pytestmark = pytest.mark.extended

SECRET = "TOKEN = 'not for sharing'\n"
OMITS = "since they may hold tokens: "


def git(root, *arguments):
    identity = ["-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *identity, *arguments], cwd=root, check=True, capture_output=True)


@pytest.fixture(scope="module")
def committed(tmp_path_factory):
    skip_unless_git_checkout(ROOT)
    root = tmp_path_factory.mktemp("code") / "checkout"
    for name in ("data", "decent", "optim"):
        for source in (*(ROOT / name).rglob("*.py"), *(ROOT / name).rglob("*.sh")):
            write_files(root, {source.relative_to(ROOT): source.read_text()})
    for name in ("train.py", "model.py", "config.py", "pyproject.toml", ".gitignore"):
        shutil.copy(ROOT / name, root)

    compileall.compile_dir(root, quiet=1)  # The copies keep these files' times, so no run compiles them again.
    for arguments in (["init"], ["add", "."], ["commit", "-m", "Begin"]):
        git(root, *arguments)
    return root


@pytest.fixture
def checkout(committed, tmp_path):
    """Provide a git checkout of the program without changes."""
    return shutil.copytree(committed, tmp_path / "checkout")


def write_files(root, texts):
    for name, text in texts.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def edit(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new, 1))


def import_program_from(root):
    """Make this worker import all of the program from another checkout."""
    sys.path[:] = [str(root), *(entry for entry in sys.path if entry not in ("", str(ROOT)))]
    for name in list(sys.modules):
        if name.partition(".")[0] in ("config", "data", "decent", "model", "optim", "train"):
            del sys.modules[name]


def train(launcher, checkout, *keys, script="train.py", n_steps=3, **options):
    keys = (*keys, f"train.n_steps={n_steps}", f"log_dir={checkout}/log", "log.run_name=run")
    first = inject(import_program_from, checkout)
    run = launcher.run(*keys, train_py=checkout / script, first=first, code=0, **options)
    return Run(run.codes, run.stderr, checkout / "log")


def read_code_line(run):
    return re.findall(r"Code: (.*?source hash \w+)", "\n".join(run.log))[-1]


def find_archive(run):
    """Return the zip that the log names last."""
    return run.dir / f"code-{read_code_line(run).split()[-1]}.zip"


def read_archive(run):
    with ZipFile(find_archive(run)) as archive:
        assert {info.compress_type for info in archive.infolist()} == {ZIP_DEFLATED}
        return {name: archive.read(name).decode() for name in archive.namelist()}


def list_omitted(run):
    return [name for line in run.log if OMITS in line for name in line.partition(OMITS)[2].split(", ")]


def test_zip_over_the_commit_repeats_a_run_with_a_topology_a_codec_a_script_and_a_model(
    launcher, checkout, committed, tmp_path
):
    recipes.add_topology(checkout)
    recipes.add_codecs(checkout)
    model = "from model import GPT as Base\n\n\nclass GPT(Base):\n    def forward(self, x, y=None):\n"
    model += "        return super().forward(x // 2, y)\n"
    script = (
        (checkout / "train.py")
        .read_text()
        .replace("from optim import", "from nets.model import GPT\nfrom optim import")
    )
    write_files(checkout, {"nets/__init__.py": "", "nets/model.py": model, "train_mine.py": script})

    keys = ("train.topology=static-ring", "train.comm_dtype=grid")
    run = train(launcher, checkout, *keys, script="train_mine.py", n=2)
    assert list_omitted(run) == []

    clone = shutil.copytree(committed, tmp_path / "clone")
    ZipFile(find_archive(run)).extractall(clone)
    again = train(launcher, clone, *keys, script="train_mine.py", n=2)
    assert_equal([state["model"] for state in saved_states(again)], [state["model"] for state in saved_states(run)])
    assert read_code_line(again) == read_code_line(run)

    first_archive = find_archive(again)
    edit(clone / "nets/model.py", "class GPT", "# an edit\nclass GPT")
    resumed = train(launcher, clone, *keys, script="train_mine.py", n_steps=4)
    assert "# an edit" in read_archive(resumed)["nets/model.py"]
    assert ZipFile(first_archive).read("nets/model.py").decode() == model


def test_only_a_script_that_git_knows_is_a_clean_commit(launcher, checkout):
    shutil.copy(checkout / "train.py", checkout / "mine.py")
    assert "uncommitted" not in read_code_line(train(launcher, checkout))

    run = train(launcher, checkout, script="mine.py", n_steps=4)
    assert "with uncommitted changes" in read_code_line(run)
    assert "mine.py" in read_archive(run)  # The source hash is the same, since it ignores the names.


def test_program_without_git_is_kept_too(launcher, checkout):
    shutil.rmtree(checkout / ".git")
    kept = read_archive(train(launcher, checkout))
    assert {"train.py", "config.py", "model.py", "decent/topology.py", "optim/base.py", "data/loader.py"} <= kept.keys()
    assert kept == {name: (checkout / name).read_text() for name in kept}


def add_secrets(checkout):
    """Give a checkout files with tokens, and return those that its script imports."""
    imported = ["decent/local.py", "helper.py", "tools/login.py"]
    others = ["data/download.py", "data/mine/prepare.py", "decent/private/__init__.py", "optim/local.py", "unused.py"]
    write_files(checkout, dict.fromkeys(imported + others, SECRET))
    write_files(checkout, {"data/mixture.py": "SHARE = 1\n", ".gitignore": "log/\n__pycache__/\nlocal.py\nprivate/\n"})
    edit(checkout / "train.py", "import torch\n", "import torch, decent.local, helper\n")
    edit(checkout / "train.py", "    with start_loop(", "    import data.mixture, tools.login\n    with start_loop(")
    return imported


def assert_secrets_are_omitted(run, imported):
    kept = read_archive(run)
    assert [name for name, text in kept.items() if SECRET in text] == []
    assert "data/mixture.py" in kept
    assert list_omitted(run) == imported


def test_files_that_may_hold_tokens_stay_out(launcher, checkout):
    imported = add_secrets(checkout)
    assert_secrets_are_omitted(train(launcher, checkout), imported)


def test_job_on_a_copy_keeps_the_code_and_the_git_state_of_its_start(launcher, checkout, tmp_path):
    """`decent join` and SLURM jobs run in this way."""
    imported = add_secrets(checkout)
    (checkout / "train.py").chmod(0o600)
    script = (checkout / "train.py").read_text()
    copy = f"{tmp_path}/copy{checkout}"
    subprocess.run(["bash", "decent/files/copy_sources.sh", copy], cwd=checkout, check=True)

    git(checkout, "stash", "--all")
    keys = ("train.n_steps=3", "log.run_name=run")
    command = [sys.executable, f"{copy}/decent/files/snapshot.py", tmp_path / "copy"]
    subprocess.run([*command, *launcher.arguments(None, keys, checkout / "train.py")], cwd=checkout, check=True)

    run = Run([0], [], checkout / "log")
    assert_secrets_are_omitted(run, imported)
    assert read_archive(run)["train.py"] == script
    assert "with uncommitted changes" in read_code_line(run)
    assert find_archive(run).stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("name", "mode", "readers"), [("model.py", 0o644, 0o044), ("model.py", 0o640, 0o040), ("optim", 0o700, 0)]
)
def test_zip_has_no_reader_that_one_of_its_files_lacks(launcher, checkout, name, mode, readers):
    subprocess.run(["chmod", "-R", "a+rX", checkout], check=True)
    (checkout / name).chmod(mode)
    os.umask(umask := os.umask(0))
    assert stat.S_IMODE(find_archive(train(launcher, checkout)).stat().st_mode) == 0o600 | readers & ~umask


def test_edits_while_the_run_starts_do_not_reach_its_zip(launcher, checkout):
    later = "        [open(f'{os.path.dirname(__file__)}/{name}', 'a').write('# later') for name in NAMES]\n"
    edit(checkout / "train.py", "        run = job.open(", f"{later}        run = job.open(")
    edit(checkout / "train.py", "import torch\n", "import torch, os\nNAMES = ('train.py', 'config.py')\n")
    expected = {name: (checkout / name).read_text() for name in ("train.py", "config.py")}

    assert read_archive(train(launcher, checkout)).items() >= expected.items()


def test_script_that_is_edited_during_its_imports_is_kept_only_once_that_text_runs(launcher, checkout):
    later = "if 'later' not in open(__file__).read()[-9:]: open(__file__, 'a').write('later = 1')\n"
    edit(checkout / "train.py", "import torch\n", f"{later}import torch\n")

    run = train(launcher, checkout)
    assert "train.py" not in read_archive(run)
    assert "train.py was edited while it started" in run.stderr[0]
    assert read_archive(train(launcher, checkout, n_steps=4))["train.py"].endswith("later = 1")
