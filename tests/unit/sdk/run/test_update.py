"""Tests `Client.update` and `run --update` against a fake API server. The upload's pod is a local process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from disttrain.cli.run import parse_duration
from disttrain.sdk import Client, errors
from disttrain.sdk.run.options import JobOptions
from support.api_objects import condition
from support.fakes.api import JOBS, FakeApi

GIT = {"git": {"repository": "https://example.com/team/project.git"}}


def put_job(api: FakeApi, source: dict[str, Any], **status: Any) -> None:
    spec = {"image": "trainer:1", "command": ["python", "train.py"], "args": ["--lr=1"], "source": source}
    spec["checkpoint"] = {"volume": {"size": "1Gi"}}
    job = {"apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob", "spec": spec, "status": status}
    api.put(JOBS, job | {"metadata": {"name": "train", "namespace": "ml"}})


def test_job_without_an_upload_reads_its_source_again(api: FakeApi, client: Client) -> None:
    put_job(api, GIT)
    spec = client.update("train").spec
    assert spec["revision"] and (spec["source"], spec["args"]) == (GIT, ["--lr=1"])


def test_command_replaces_the_arguments_too(api: FakeApi, client: Client) -> None:
    put_job(api, GIT)
    spec = client.update("train", JobOptions(command=("python", "other.py"), hold_seconds=60)).spec
    assert (spec["command"], spec.get("args"), spec["recovery"]) == (["python", "other.py"], None, {"holdSeconds": 60})


def test_options_that_need_new_pods_are_refused(api: FakeApi, client: Client) -> None:
    put_job(api, GIT)
    with pytest.raises(errors.BadInput, match="but not: image\n"):
        client.update("train", JobOptions(image="trainer:2", packages=("peft",)))


def test_packages_are_added_to_those_of_the_job(api: FakeApi, client: Client) -> None:
    put_job(api, GIT)
    client.update("train", JobOptions(packages=("peft", "Scikit_Learn==1.5", "git+https://example.com/a.git")))
    spec = client.update("train", JobOptions(packages=("scikit-learn>=1.6", "git+https://example.com/b.git"))).spec
    names = [line.removeprefix("git+https://example.com/") for line in spec["pip"]["packages"]]
    assert names == ["peft", "a.git", "scikit-learn>=1.6", "b.git"] and "revision" not in spec


def test_finished_job_is_refused(api: FakeApi, client: Client) -> None:
    put_job(api, GIT, state="Failed", conditions=[condition("Failed", "True")])
    with pytest.raises(errors.BadInput, match="has already failed") as refusal:
        client.update("train")
    assert "--resume train --checkpoint-resume Always" in refusal.value.hint


def test_wrong_directory_is_refused(api: FakeApi, client: Client, tmp_path: Path) -> None:
    put_job(api, {"archive": {"sha256": "a" * 64}})
    (tmp_path / "other").mkdir()
    (tmp_path / "other/notes.txt").write_text("notes")
    with pytest.raises(errors.BadInput, match="train.py"):
        client.update("train", JobOptions(directory=tmp_path / "other"))


def test_durations() -> None:
    assert [parse_duration("--hold", text) for text in ("0", "90s", "15m", "1h30m")] == [0, 90, 900, 5400]
    for text in ("", "15", "-1m", "1d"):
        with pytest.raises(errors.BadInput, match="not a duration"):
            parse_duration("--hold", text)
