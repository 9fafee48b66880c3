"""config.py: overrides, round trips, and errors in one line that helps."""

import re
from inspect import signature
from operator import attrgetter

import pytest
import tomli
from pydantic import ValidationError

from config import OPTIMIZERS, Config, OptimConfig, TrainConfig, _flatten, load_config
from optim import find_optimizer
from scripts.print_configuration import page
from tests.launcher import ROOT


def load(tmp_path, text="", *overrides):
    (tmp_path / "c.toml").write_text(text, encoding="utf-8")
    return load_config(tmp_path / "c.toml", list(overrides))


def error(tmp_path, text="", *overrides):
    with pytest.raises(ValueError) as caught:  # noqa: PT011 - the caller looks at the words
        load(tmp_path, text, *overrides)
    return str(caught.value)


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ('in_memory = true\nlog_dir = "x\n', ["line 2", 'log_dir = "x']),
        ('datset = "sotu"', ["unknown key datset", '"dataset"']),
        ("[trian]\nseed = 5", ["unknown key trian", '"train']),
        ('[train]\n"seed\\n" = 1', ["unknown key train.seed\\n", '"train.seed"']),
        ('[train]\nn_steps = "5"', ["train.n_steps", "'5'", "integer"]),
        ("in_memory = 1", ["in_memory", "1", "true or false"]),
        ("train = 5", ["train = 5: train is a table; set its keys, such as train.backend"]),
        ("[model]\nvocab_size = 0", ["model.vocab_size = 0", "equal to 1"]),
        ("[train]\nn_steps = 0", ["train.n_steps = 0", "equal to 1"]),
        ("[train.optim]\nbetas = [0.9, 1.0]", ["train.optim.betas.1 = 1.0", "less than 1"]),
        ("[train.optim]\nbetas = [0.9, 0.0]", ["train.optim.betas.1 = 0.0", "greater than 0"]),
        ("[train.optim]\nembedding_beta2 = 0", ["train.optim.embedding_beta2 = 0", "greater than 0"]),
        ("[train.lr_schedule]\nlr = inf", ["train.lr_schedule.lr = inf", "finite"]),
        ("[log]\nrun_name = '..'", ["log.run_name", "'..'"]),
        ("init_from = 'a'\ncheckpoint = 'b'", ['c.toml: init_from = "a" does not go with checkpoint = "b"']),
        ("[model]\nn_embd = 10\nn_heads = 3", ["model.n_embd = 10", "divisible by n_heads = 3"]),
        ("[train]\nn_steps = 2000", ["train.lr_schedule.warmup_steps = 2000", "below n_steps = 2000"]),
        ("[train.lr_schedule]\nlr = 1e-5", ["train.lr_schedule.eta_min = 6e-05", "lr = 1e-05"]),
        ("[train]\ngossip_every = 600_001", ["train.gossip_every = 600001", "use at most 600000"]),
        ("[train]\ngossip_every = 2\nbackend = 'pytorchddp'", ["gossip_every = 2 is for", '"decentdp"']),
        ("[train]\ncomm_dtype = 'int8'\nbackend = 'pytorchddp'", ['comm_dtype = "int8" is for', 'use "bfloat16"']),
        ("[train]\nouter_lr = 0.5", ['outer_lr = 0.5 is for backend = "diloco"']),
        ("[train]\nbackend = 'diloco'\ncomm_dtype = 'int4'", ['comm_dtype = "int4" is for', 'use "int8"']),
        ("[train]\nbackend = 'diloco'\nouter_every = 600_001", ["outer_every = 600001", "use at most 600000"]),
        ("[train]\ncomm_dtype = 'bfloat16'\ntopology = 'complete'", ["train.comm_dtype", 'topology = "complete"']),
        ("[train]\nn_steps = 0\nseed = -1\n[model]\nbias = 3", ["(and 2 more)"]),
    ],
)
def test_errors_name_file_key_and_value(tmp_path, text, parts):
    message = error(tmp_path, text)
    assert message.startswith(f"{tmp_path / 'c.toml'}: ")
    assert "\n" not in message
    assert [part for part in parts if part not in message] == [], message
    assert ("more)" in message) == ("more)" in parts[0])  # an error that only follows from another does not count


def test_unreadable_files_are_refused(tmp_path):
    with pytest.raises(ValueError, match=r"absent\.toml: no such configuration file$"):
        load_config(tmp_path / "absent.toml")
    with pytest.raises(ValueError, match=f"^{tmp_path}: cannot be read: .*Is a directory"):
        load_config(tmp_path)
    (tmp_path / "c.toml").write_bytes(b"\xff\xfe")
    with pytest.raises(ValueError, match=r"c\.toml: cannot be read: 'utf-8' codec"):
        load_config(tmp_path / "c.toml")


@pytest.mark.parametrize(
    ("override", "parts"),
    [
        ("train.n_steps", ['"train.n_steps"', "key=value"]),
        ("=5\n", ['"=5\\n"', "key=value"]),
        ("train.n_step=5", ["train.n_step;", '"train.n_steps"']),
        ("train.n_steps=many", ["train.n_steps = 'many'", "integer"]),
        ("--train.n_steps=10", ["key=value without --"]),
        ("train.optim=adamw", ["did you mean train.optim.name?"]),
        ("block_size=256", ["unknown key block_size;", '"train.context_length"']),  # nanoGPT's name
        ("dataset=data/mine", ["letters, digits and . _ -", "data_dir takes any path"]),
        ("log_dir.x=5", ["log_dir"]),
        ("log_dir=x log_dir.y=5", ['override "log_dir.y=5": log_dir is a value, not a table']),
    ],
)
def test_invalid_overrides_are_refused_in_one_line(tmp_path, override, parts):
    message = error(tmp_path, "", *override.split(" "))
    assert "\n" not in message
    assert [part for part in parts if part not in message] == [], message


@pytest.mark.parametrize(
    ("override", "key", "value"),
    [
        ("train.n_steps = 5_000", "train.n_steps", 5000),
        ("in_memory=false", "in_memory", False),
        ("log.run_name=3197816", "log.run_name", "3197816"),  # a job id
        ("log.run_name=6893e12", "log.run_name", "6893e12"),  # a commit
        ("train.lr_schedule.lr=1e-3", "train.lr_schedule.lr", 1e-3),
        ("train.optim.betas=[0.8, 0.9]", "train.optim.betas", (0.8, 0.9)),
        ("train.topology=ring", "train.topology", "ring"),
        ('train.topology="ring"', "train.topology", "ring"),
        ("train.optim.nesterov=True", "train.optim.nesterov", True),  # as Python writes, and with it sweeps
        ("train.global_batch_size=16.0", "train.global_batch_size", 16),
        ("train.lr_schedule.lr=.02", "train.lr_schedule.lr", 0.02),
        ("log_dir=/some where/a=b", "log_dir", "/some where/a=b"),
    ],
)
def test_overrides_take_toml_values_and_bare_words(tmp_path, override, key, value):
    cfg = load(tmp_path, "", override)
    assert attrgetter(key)(cfg) == value
    assert load(tmp_path, cfg.to_toml()) == cfg


def test_the_last_override_wins(tmp_path):
    text = "[train]\nseed = 1\nn_steps = 7000"
    cfg = load(tmp_path, text, "train.seed=2", "log.eval_steps=9", "train.seed=3")
    assert (cfg.train.seed, cfg.train.n_steps, cfg.log.eval_steps) == (3, 7000, 9)


def test_overrides_are_checked_together_with_the_file(tmp_path):
    assert "warmup_steps = 2000" in error(tmp_path, "[train]\nn_steps = 3000", "train.n_steps=1000")
    assert load(tmp_path, "[train]\nn_steps = 1000", "train.n_steps=3000").train.n_steps == 3000


def test_configuration_md_is_what_the_script_prints():
    is_current = (ROOT / "docs/configuration.md").read_text() == page()
    assert is_current, "run `python scripts/print_configuration.py >docs/configuration.md`"


def test_data_dir_and_betas_follow_other_keys_unless_given(tmp_path):
    others, given = ("dataset=other", "train.optim.name=adamw"), ("data_dir=/x", "train.optim.betas=[0.5, 0.6]")
    for text in ("", load(tmp_path).to_toml()):  # a run's config.toml holds both keys
        for overrides, expected in ((others, ("./data/other", (0.9, 0.95))), (others + given, ("/x", (0.5, 0.6)))):
            cfg = load(tmp_path, text, *overrides)
            assert (cfg.data_dir, cfg.train.optim.betas) == expected


@pytest.mark.parametrize("key", ["log_dir", "data_dir", "checkpoint", "init_from"])
def test_only_a_leading_tilde_of_a_path_is_expanded(tmp_path, monkeypatch, key):
    monkeypatch.setenv("HOME", "/home/me")
    assert attrgetter(key)(load(tmp_path, f'{key} = "~/x"')) == "/home/me/x"
    assert attrgetter(key)(load(tmp_path, "", f"{key}=~")) == "/home/me"
    assert attrgetter(key)(load(tmp_path, f'{key} = "./~/a~b"')) == "./~/a~b"
    for path in ("$SCRATCH/runs", "/x/${USER}/runs", "~nobody-here/runs"):
        message = error(tmp_path, f'{key} = "{path}"')
        assert message.startswith(f"{tmp_path / 'c.toml'}: {key} = '{path}': ")
        assert "is not expanded" in message or "is not the home of a user" in message
        assert error(tmp_path, "", f"{key}={path}") == message


def test_to_toml_holds_every_key_that_is_not_none(tmp_path):
    cfg = load(tmp_path)
    written = dict(_flatten(tomli.loads(cfg.to_toml())))
    assert written.keys() == {key for key, value in cfg.by_key().items() if value is not None}


def test_none_unsets_a_key_and_a_mark_is_no_letter(tmp_path):
    text = "\ufeff[log]\nrun_name = 'a'\n[train]\nmicro_batch_size = 2"
    assert load(tmp_path, text).log.run_name == "a"
    cfg = load(tmp_path, text, "log.run_name=None", "train.micro_batch_size=None", "train.topology=None")
    assert (cfg.log.run_name, cfg.train.micro_batch_size, cfg.train.topology) == (None, None, None)


def test_a_configuration_is_immutable(tmp_path):
    with pytest.raises(ValidationError, match="frozen"):
        load(tmp_path).train.seed = 1


@pytest.mark.parametrize(
    ("n_rows", "most", "rows"),
    [(480, 41, 40), (160, 27, 20), (30, 30, 30), (8, 3, 2), (7, 3, 3), (67, 27, 23), (5, 9, 5)],
)
def test_passes_are_equal_where_that_takes_few_more(n_rows, most, rows):
    cfg = TrainConfig(global_batch_size=4 * n_rows, micro_batch_size=most)
    assert (cfg.rows_per_pass(n_rows), cfg.n_micro_batches(4)) == (rows, -(-n_rows // rows))
    with pytest.raises(ValueError, match=rf"size = {4 * n_rows} is not divisible by 999 workers; 999 would be$"):
        cfg.n_micro_batches(999)


@pytest.mark.parametrize("path", sorted((ROOT / "config").glob("*.toml")), ids=lambda path: path.name)
def test_shipped_configurations_load_with_and_without_their_options(tmp_path, path):
    load_config(path)
    load(tmp_path, re.sub(r"(?m)^# (?=\w+ = )", "", path.read_text()))


def test_the_code_reads_every_key():
    """It reads train.seed as train.seed, cfg.seed or self.seed. An optimizer has a parameter with the name of a key."""
    files = [*ROOT.glob("*.py"), *(p for name in ("optim", "decent", "data") for p in (ROOT / name).rglob("*.py"))]
    text = "\n".join(path.read_text(encoding="utf-8") for path in files)
    kinds = [find_optimizer(OptimConfig(name=name)) for name in OPTIMIZERS]
    text += "".join(f" optim.{name}" for kind in kinds for name in signature(kind).parameters)
    for key in Config().by_key().keys() - {"dataset"}:  # which names the default of data_dir
        section, name = f".{key}".split(".")[-2:]
        assert re.search(rf"\b(cfg|self|schedule|{section})\.{name}\b", text), f"read {key}, or remove it"


def test_vocabulary_follows_the_data_set(tmp_path):
    quickstart = ROOT / "config/quickstart.toml"
    (tmp_path / "config.toml").write_text(load_config(quickstart).to_toml())  # as in the directory of a run
    for config in (quickstart, tmp_path / "config.toml"):
        sizes = [load_config(config, keys).model.vocab_size for keys in ([], ["dataset=mine"], ["model.vocab_size=9"])]
        assert sizes == [4096, 50304, 9]
