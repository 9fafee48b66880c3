"""scripts/docs.py: every page that the source names can be read, also in an installed package."""

import re
import tomllib

import pytest

from scripts import docs
from tests.support.launcher import ROOT

SETUPTOOLS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
SOURCES = (
    "*.py",
    "config/*.toml",
    "scripts/*.sh",
    *(f"{name}/**/*.py" for name in ("data", "decent", "optim", "scripts")),
)
EARLIER_PAGES = [
    *"configuration contributing data experiments internet laptops method models own-loop results runs".split(),
    *"runtime-model security slurm speed start transport troubleshooting".split(),
    *(f"results/{name}" for name in "bits muon race runtime-model shares sixteen speed study thin vocabulary".split()),
    *(f"results/{name}" for name in "home larger membership".split()),
    *(f"results/{name}" for name in "adamw-16-workers int8 model-size rivals unequal-batches".split()),
]


def named_pages():
    text = "".join(path.read_text(encoding="utf-8") for glob in SOURCES for path in ROOT.glob(glob))
    return sorted(set(re.findall(r"\b(?:(?:docs|scripts)/[\w/-]+|CONTRIBUTING)\.md(?:#[\w-]+)?", text)))


def directory_of(package):
    """Return the directory of the checkout from which a package of the wheel is built."""
    for prefix, directory in SETUPTOOLS["package-dir"].items():
        if f"{package}.".startswith(f"{prefix}."):
            return ROOT.joinpath(directory, *package.removeprefix(prefix).split("."))
    return ROOT.joinpath(*package.split("."))


def test_every_page_that_the_source_names_is_printed_and_shipped(capsys):
    shipped = {
        path
        for package, globs in SETUPTOOLS["package-data"].items()
        if package in SETUPTOOLS["packages"]
        for glob in globs
        for path in directory_of(package).glob(glob)
    }
    assert "docs/troubleshooting.md#mtu" in named_pages()
    for page in named_pages():
        assert docs.main([page]) == 0, page
        assert capsys.readouterr().out.startswith("#")
        assert ROOT / page.partition("#")[0] in shipped


def test_wheel_has_every_directory_with_source_code():
    directories = {path.parent for glob in SOURCES for path in ROOT.glob(glob)}
    assert directories - set(map(directory_of, SETUPTOOLS["packages"])) == set()


def test_every_listed_name_is_a_page(capsys):
    assert docs.main([]) == 0
    names = [line.split()[0] for line in capsys.readouterr().out.partition("\n\n")[0].splitlines()]
    assert {"README", "start", "results/loss"} <= set(names)
    assert [docs.main([name]) for name in names] == [0] * len(names)


@pytest.mark.parametrize("name", ["README", "README.md", "../README.md"])
def test_readme_is_the_main_page_and_not_that_of_a_directory(capsys, name):
    assert docs.main([name]) == 0
    assert capsys.readouterr().out.startswith("# Decentralized GPT-2\n")


@pytest.mark.parametrize("name", EARLIER_PAGES)
def test_name_of_an_earlier_page_still_prints_a_page(capsys, name):
    assert docs.main([f"docs/{name}.md"]) == 0
    assert capsys.readouterr().out.startswith("# ")


@pytest.mark.parametrize(
    ("page", "heading"),
    [
        ("experiments#loss-spikes", "## Loss spikes"),
        ("laptops#apples-gpu", "# Getting started"),
        ("internet#taking-over", "### Taking over"),
        ("results/speed#stragglers", "## Stragglers"),  # The rest of that page went to another one.
        ("results/paper-loss#why-gossip-starts-slowly", "### Why gossip starts slowly"),
        ("join#files", "## The run directory"),  # The security page has an unrelated section of that name.
    ],
)
def test_section_of_a_moved_page_is_found_or_the_whole_page_is_printed(capsys, page, heading):
    assert docs.main([page]) == 0
    assert capsys.readouterr().out.startswith(heading)


def test_every_earlier_section_is_still_printed():
    lines = (ROOT / "tests/files/earlier_sections.txt").read_text().splitlines()
    sections = [line for line in lines if not line.startswith("#")]
    assert "join#spare-processes" in sections

    lost = [section for section in sections if docs.main([section]) != 0]
    assert lost == [], "add them to _MOVED_SECTIONS in scripts/docs.py"


def test_section_includes_its_subsections_and_no_more(capsys):
    assert docs.main(["troubleshooting#network-problems"]) == 0
    headings = re.findall("^#+ .*", capsys.readouterr().out, re.MULTILINE)
    assert headings[0] == "## Network problems"
    assert "### MTU" in headings
    assert all(heading.startswith("###") for heading in headings[1:])


@pytest.mark.parametrize(
    ("page", "named"), [("strat", "strat"), ("start#nosuch", "#nosuch"), ("../train.py", "train.py")]
)
def test_unknown_page_gives_one_line(refusal, page, named):
    assert named in refusal(docs.main, page)
