"""Tests which changes of files count as an edit of the optimizer's settings, and what is recorded about them."""

import json
import os
from unittest.mock import Mock

import pytest

from disttrain_contract import env
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_runtime.agent.command.program import _clean_environment
from disttrain_runtime.rank import input_files, script_files
from disttrain_runtime.rank.input_files import InputFile, explain_settings, list_numbers
from support.raw_objects import make_parsed_job

pytestmark = pytest.mark.torch


@pytest.fixture
def start(monkeypatch):
    """Return a function that describes files as a new process would, whose command has begun `ago` seconds earlier."""

    def describe(*paths, ago=-1.0):
        now = max(path.stat().st_ctime for path in paths)
        monkeypatch.setattr(input_files, "_found", {})
        monkeypatch.setattr(input_files, "_read", set())
        monkeypatch.setattr(input_files, "read_start_time", lambda _: now + 1)
        monkeypatch.setattr(script_files, "current", Mock(may_be_own=lambda _: False))
        monkeypatch.setenv(env.COMMAND_START, str(now - ago))
        for path in paths:
            input_files.note_read(path, os.path.realpath(path))
        return input_files.describe_inputs([])

    return describe


@pytest.mark.parametrize(
    ("old", "new", "changes", "is_edit"),
    [
        pytest.param("lr: 1e-2", "lr: 2.0e-3", {"lr": 0.002}, True, id="value"),
        pytest.param("lr: .0025", "lr: .0005", {"lr": 0.002}, True, id="scaled value"),
        pytest.param("{}", '{"lr": 0.002}', {"lr": 0.002}, True, id="default"),
        pytest.param("[0.9, 0.999]", "[0.9, 0.95]", {"betas": [0.9, 0.95]}, True, id="pair"),
        pytest.param("lr=0.01\n# lr=0.002", "# lr=0.01\nlr=0.002", {"lr": 0.002}, True, id="other line"),
        pytest.param("[0.01, 0.002]", "[0.01, 0.002]  # 0.002 is good", {"lr": 0.002}, False, id="comment"),
        pytest.param("dropout: 0.1", "dropout: 0.3", {"lr": 0.002}, False, id="other number"),
        pytest.param("lr: 0.01", "lr: 0.002", {"lr": 0.002, "betas": [0.87, 0.999]}, False, id="drawn beta"),
        pytest.param("lr: 0.01", "lr: 0.002", {"lr": 0.002, "amsgrad": True}, False, id="drawn flag"),
        pytest.param("dropout: 0.1", "dropout: 0.3", {}, False, id="no optimizer setting"),
    ],
)
def test_edit_must_explain_every_setting(old, new, changes, is_edit):
    values = {"lr": 0.01, "betas": [0.9, 0.999], "amsgrad": False}
    settings = [{name: json.dumps(value) for name, value in each.items()} for each in (values, values | changes)]
    files = [{"a": InputFile(numbers=list_numbers(text))} for text in (old, new)]
    assert bool(explain_settings(*settings, *files)) is is_edit


def test_module_that_the_first_start_has_generated_is_no_edit_later(tmp_path, start):
    (path := tmp_path / "space.py").write_text("RATES = [0.01, 0.002]")
    assert not explain_settings({"lr": "0.01"}, {"lr": "0.002"}, start(path, ago=60), start(path))


@pytest.mark.parametrize(("ago", "is_edit"), [(60, False), (-1, True)])
def test_file_that_the_command_has_written_before_its_launcher_is_no_edit(tmp_path, start, ago, is_edit):
    (path := tmp_path / "cfg.yaml").write_text("lr: 0.01")
    old = start(path, ago=60)
    path.write_text("lr: 0.002")
    os.utime(path, (0, 0))  # As `cp -p` does.
    assert bool(explain_settings({"lr": "0.01"}, {"lr": "0.002"}, old, start(path, ago=ago))) is is_edit


def test_ranks_of_a_launcher_know_the_start_of_its_command():
    variables = {env.COMMAND_START: "5.0"}
    assert _clean_environment(Mock(environment={}), variables | {env.INCARNATION: "1"}) == variables


def test_credentials_are_not_recorded(tmp_path, start, monkeypatch):
    (tmp_path / "mount").mkdir()
    monkeypatch.setenv(env.NO_EDIT_MOUNTS, json.dumps([str(tmp_path.resolve() / "mount")]))
    paths = [tmp_path / name for name in ("password.txt", "hf_token", "api-key.json", "mount/db.yaml")]
    for path in paths:
        path.write_text("12.34")
    (config := tmp_path / "train.json").write_text('{"password": "12.34", "host": "10.0.0.1", "pin": 1234, "lr": 0.1}')
    assert [file.numbers for file in start(*paths, config).values()] == ["0.1"]


@pytest.mark.parametrize(
    ("text", "secret", "is_edited"),
    [("epochs: 5", "own", True), ("epochs:  4  # More?", "own", False), ("epochs: 5", "another", False)],
)
def test_edited_count_shows_only_with_the_secret_of_the_job(tmp_path, start, monkeypatch, text, secret, is_edited):
    inputs = []
    for contents, key in (("epochs: 4", "own"), (text, secret)):
        monkeypatch.setenv(env.JOB_SECRET, key)
        (tmp_path / "train.yaml").write_text(contents)
        inputs.append(start(tmp_path / "train.yaml"))
    assert bool(input_files.list_edited_configurations(*inputs)) == is_edited


def test_pod_names_the_mounts_of_secrets_and_of_init_containers():
    sources = {
        "login": {"secret": {"secretName": "login"}},
        "both": {"projected": {"sources": [{"secret": {"name": "login"}}]}},
        "drawn": {"emptyDir": {}},
        "config": {"configMap": {"name": "config"}},
        "other": {"emptyDir": {}},
    }
    mounts = [{"name": name, "mountPath": f"/{name}"} for name in sources]
    job = make_parsed_job(
        volumes=[{"name": name, **source} for name, source in sources.items()],
        volumeMounts=mounts,
        template={"spec": {"initContainers": [{"name": "draw", "image": "d", "volumeMounts": mounts[2:4]}]}},
    )
    trainer = build_pod(job, 0, 1, AgentEndpoint(url="ws://operator"))["spec"]["containers"][0]
    (value,) = (each["value"] for each in trainer["env"] if each["name"] == env.NO_EDIT_MOUNTS)
    assert [path for path in json.loads(value) if path[1:] in sources] == ["/login", "/both", "/drawn"]
