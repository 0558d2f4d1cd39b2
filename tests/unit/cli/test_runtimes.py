"""Tests how `explain` and `doctor` handle runtimes. test_run_cluster.py covers `run`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from disttrain.sdk.runtimes import describe_runtime_problem
from support.cli import Cli
from support.documentation import ROOT
from support.runtimes import make_runtime

JOB = {
    "apiVersion": "disttrain.dev/v1alpha1",
    "kind": "DistTrainJob",
    "metadata": {"name": "mnist"},
    "spec": {"runtimeRef": {"name": "gpu"}, "command": ["python", "train.py"], "env": [{"name": "A", "value": "1"}]},
}


@pytest.mark.parametrize(
    ("runtimes", "code", "expected"),
    [
        ([make_runtime("env")], 0, "is valid"),
        ([make_runtime("image")], 2, "does not allow a job to set env.A"),
        ([make_runtime("env", "imgae")], 2, "spec.allowedOverrides[1]"),
        ([make_runtime("env", resource={})], 2, "resource: unknown field"),
        ([make_runtime("env", kind="TrainRuntime")], 2, "add the runtime to the file"),
    ],
)
def test_explain_uses_the_runtime_in_the_file(
    cli: Cli, tmp_path: Path, runtimes: list[dict[str, Any]], code: int, expected: str
) -> None:
    (tmp_path / "job.yaml").write_text(yaml.safe_dump_all([*runtimes, JOB]))
    done = cli("explain", "--offline", "-f", str(tmp_path / "job.yaml"))
    assert done.code == code and expected in " ".join((done.out + done.err).split())


def test_doctor_finds_mistakes_in_a_runtime() -> None:
    for file in ROOT.glob("examples/runtimes/*.yaml"):
        assert describe_runtime_problem(yaml.safe_load(file.read_text())) is None
    assert "resource: unknown field" in str(describe_runtime_problem(make_runtime(resource={})))
    assert "Move it to spec.command" in str(describe_runtime_problem(make_runtime(command=["a"])))
