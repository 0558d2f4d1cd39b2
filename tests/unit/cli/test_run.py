"""Tests how `run` turns options into a job, and what it refuses. tests/integration/local runs jobs."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain.local.options import adapt_options
from disttrain.sdk.check import check
from disttrain.sdk.errors import BadInput
from disttrain.sdk.run.options import JobOptions, apply_options, build_base_job
from disttrain.sdk.run.packages import add_packages
from support.cli import Cli


def test_command_line_becomes_a_valid_job() -> None:
    command = ("python", "src/2_Fine_Tune.py", *["--flag"] * 100)
    options = JobOptions(command=command, workers=2, env=("A=b=c",), every_steps=5)
    job = apply_options(build_base_job(options), replace(options, image="local"))
    assert check(job) == []
    assert job["metadata"]["name"] == "fine-tune"
    assert (*job["spec"]["command"], *job["spec"]["args"]) == command
    assert job["spec"]["env"] == [{"name": "A", "value": "b=c"}]


def test_options_override_the_file() -> None:
    checkpoint = {"volume": {"claimName": "c"}, "everySeconds": 9}
    env = [{"name": "A", "value": "file"}, {"name": "B", "value": "file"}]
    job = {"spec": {"entrypoint": "a:b", "args": ["--old"], "workers": 8, "env": env, "checkpoint": checkpoint}}
    assert apply_options(job, JobOptions()) == job
    assert apply_options(job, JobOptions(command=("--new",), workers=2, env=("A=option",), every_steps=5))["spec"] == {
        "entrypoint": "a:b",
        "args": ["--new"],
        "workers": 2,
        "env": [{"name": "B", "value": "file"}, {"name": "A", "value": "option"}],
        "checkpoint": {"volume": {"claimName": "c"}, "everySteps": 5},
    }


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("--local", "there is nothing to run"),
        ("--local --workers 0 -- python train.py", "spec.workers: must be greater than or equal to 1"),
        ("--local --env RANK=1 -- python train.py", "reserved for the runtime"),
        ("--local --env A -- python train.py", "--env A has no value"),
        ("--local --fresh --checkpoint-resume Always -- python train.py", "--fresh contradicts"),
        ("--local --resume absent -- python train.py", "there is no local run"),
        ("--local --output-dir /proc/absent -- python train.py", "cannot write to the output directory /proc/absent"),
    ],
)
def test_refusal(cli: Cli, arguments: str, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder := tmp_path / "work").mkdir()
    monkeypatch.chdir(folder)
    result = cli("run", *arguments.split())
    assert (result.code, result.out) == (2, "")
    assert expected in result.err
    assert list(folder.iterdir()) == []


@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_other_systems_are_refused(cli: Cli, platform: str, monkeypatch: pytest.MonkeyPatch) -> None:
    import disttrain.cli.local_run  # noqa: F401 - Libraries check the platform while they are imported.

    monkeypatch.setattr(sys, "platform", platform)
    result = cli("run", "--local", "--", "python", "train.py")
    assert result.code == 2
    assert f"needs Linux, but this system is {platform}" in result.err


def test_requirements_outside_the_upload_are_copied(tmp_path: Path) -> None:
    (tmp_path / "base.txt").write_text("a==1 \\\n  --hash=sha256:0  # why\n\n")
    (tmp_path / "all.txt").write_text("-r base.txt\nb @ https://example.com/b.zip#sha256=0\n")
    job = add_packages({"spec": {}}, JobOptions(pip=(str(tmp_path / "all.txt"),), packages=("c",)), lambda _: False)
    assert job["spec"]["pip"] == {"packages": ["a==1 --hash=sha256:0", "b @ https://example.com/b.zip#sha256=0", "c"]}
    with pytest.raises(BadInput, match="contains a password"):
        add_packages({"spec": {}}, JobOptions(packages=("-i https://me:word@example.com",)), lambda _: False)


def test_local_run_takes_its_share_of_gpus() -> None:
    gpus = ["0", "1", "2", "3", "4"]
    assert adapt_options(JobOptions(workers=2, gpus=2), gpus, detach=False).environment == {
        "CUDA_VISIBLE_DEVICES": "0,1,2,3"
    }
    without = adapt_options(JobOptions(gpus=8), [], detach=False)
    assert not without.environment and "train on the CPU" in without.notices[0]
