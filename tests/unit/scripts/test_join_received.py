"""A newcomer checks what the first machine tells it. tests/training/test_received.py covers the workers."""

import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.join import admission
from decent.join.host import Status
from decent.join.notes import worker_environment
from decent.ranks.launch import Notes
from scripts import join
from scripts.joining import join_newcomer
from scripts.joining.join_settings import PRIVATE_KEYS, changed, settings_of_newcomer, to_config
from tests.support.hosted_run import RUN, STATUS


def test_settings_cannot_set_the_keys_of_this_machine():
    sent = dict.fromkeys(("log_dir", "data_dir", "checkpoint", "log.wandb_project"), "elsewhere")
    sent |= {"log.wandb_log": True, "train.device": "cuda"}
    assert sent.keys() == set(PRIVATE_KEYS)

    assert to_config(settings_of_newcomer(changed({}, sent), {})) == to_config(settings_of_newcomer({}, {}))


@pytest.mark.parametrize(
    "facts",
    [
        *({"name": name} for name in ("../elsewhere", "/elsewhere", "..", "", "-rf", "ours; ls", "ours\n")),
        *({"program": RUN.program | {"torch": version}} for version in ("2.13.0; ls", "2.13.0 --index-url=x")),
        {"addresses": ["a-host-name"]},
    ],
    ids=str,
)
def test_facts_that_become_a_path_a_command_or_a_connection_are_checked(facts):
    assert join_newcomer.read_run(STATUS) == RUN
    with pytest.raises(ValueError, match="version"):
        join_newcomer.read_run(STATUS.model_copy(update={"run": STATUS.run | facts}))


@pytest.mark.parametrize("name", ["TORCH_COMPILER_COLLECTIVES", "TORCHINDUCTOR_DISTRIBUTED_MAX_AUTOTUNE_GEMM"])
def test_workers_do_not_inherit_a_switch_that_makes_the_compiler_unpickle(monkeypatch, tmp_path, name):
    monkeypatch.setenv(name, "1")
    assert worker_environment(Notes(tmp_path))[name] == "0"


@pytest.mark.parametrize("commit", ["main; ls", "--orphan=abcdef", "abcdef\n", "$(ls)"])
def test_commit_must_be_a_hash(commit):
    Status.model_validate(STATUS.model_dump() | {"commit": "0123456789ab"})
    with pytest.raises(ValueError, match="commit"):
        Status.model_validate(STATUS.model_dump() | {"commit": commit})


@given(st.text("ab /'\"\\$;-*"))
def test_path_of_the_first_machines_dataset_stays_one_word_of_the_command(data_dir):
    advice = admission.explain_copying(RUN.model_copy(update={"data_dir": data_dir}), "127.0.0.1", "mine")
    command = advice.split("`")[1]
    assert shlex.split(command)[-2:] == [f"127.0.0.1:{data_dir}/", "mine/"]


def test_workers_get_the_name_of_the_directory_that_was_checked(tmp_path):
    status = STATUS.model_copy(update={"settings": {"log": {"run_name": "private"}}})
    args = join.parse_arguments(["127.0.0.1"])

    settings = join_newcomer._settings_that_fit(args, status, {"log_dir": str(tmp_path)})
    assert to_config(settings).log.run_name == RUN.name
