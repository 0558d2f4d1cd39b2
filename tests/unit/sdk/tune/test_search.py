"""Tests for reading and validating search files."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import yaml

pytest.importorskip("optuna")

from disttrain.sdk.check import with_defaults
from disttrain.sdk.errors import BadInput
from disttrain.sdk.tune import Trials, read
from disttrain.sdk.tune.search import Range
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_operator.parsing.observe import parse_job

GOOD: dict[str, Any] = {
    "name": "digits", "metric": "accuracy", "mode": "max", "trials": 3,
    "parameters": {"lr": {"low": 0.1, "high": 1.0}}, "job": {"spec": {"image": "x", "entrypoint": "a:b"}},
}  # fmt: skip


def write_search(folder: Path, **changes: Any) -> Path:
    path = folder / "search.yaml"
    path.write_text(yaml.safe_dump(GOOD | changes))
    return path


def test_local_search_needs_no_image(tmp_path: Path) -> None:
    job = {"spec": {"entrypoint": "a:b"}}
    assert read(write_search(tmp_path, job=job), local=True).job == job
    with pytest.raises(BadInput, match=r"spec\.image is required"):
        read(write_search(tmp_path, job=job))


def test_job_path_is_relative_to_search_file(tmp_path: Path) -> None:
    (tmp_path / "job.yaml").write_text(
        yaml.safe_dump({"kind": "DistTrainJob", "spec": {"image": "other", "entrypoint": "a:b"}})
    )
    assert read(write_search(tmp_path, job="job.yaml")).job["spec"]["image"] == "other"


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"mode": "up"}, "mode: "),
        ({"parameters": {"lr": {"low": 2, "high": 1}}}, "low must be less than high"),
        ({"parameters": {"lr": {"low": 0, "high": 1.0, "log": True}}}, "low must be greater than 0"),
        ({"parameters": {}}, "parameters: "),
        ({"name": "Digits"}, "name: "),
        ({"trails": 3}, "trails: unknown field"),
        ({"prune": {}}, "prune needs evaluations during training, but the job has none"),
        (
            {"job": {"spec": {"image": "x", "entrypoint": "a:b", "evaluation": {"metric": "accuracy"}}}},
            "spec.evaluation.mode of the job is min",
        ),
        (
            {"job": {"spec": {"image": "x", "entrypoint": "a:b", "args": "--epochs 5"}}},
            "the job would be rejected: spec.args",
        ),
        ({"job": {"spec": [1]}}, "spec must be a map"),
        ({"job": {"spec": {"ttlSecondsAfterFinished": 60}}}, "could delete a trial before the tuner reads its result"),
        ({"job": {"spec": {"command": ["sh", "-c", "python train.py"]}}}, "all trials would be equal"),
        ({"job": {"spec": {"command": ["/bin/bash", "-lc"], "args": ['train "$@"']}}}, "all trials would be equal"),
        ({"job": {"spec": {"command": ["bash", "-o", "pipefail", "-c", "train", "sh"]}}}, "all trials would be equal"),
        ({"job": {"spec": {"image": "x", "command": ["python", "train.py"]}}, "prune": {}}, "a script's evaluations"),
        ({"job": {"spec": {"strategy": {"privacy": {"targetEpsilon": 3}}}}}, "add up and are not accounted for"),
    ],
)
def test_invalid_search_errors(tmp_path: Path, changes: dict[str, Any], expected: str) -> None:
    with pytest.raises(BadInput) as caught:
        read(write_search(tmp_path, **changes))
    assert expected in str(caught.value)


def test_integer_range() -> None:
    assert Range(low=1, high=8).is_integer
    assert not Range(low=1, high=8.0).is_integer
    assert not Range(low=1, high=8, step=0.5).is_integer


def write_choices(folder: Path, choices: str) -> Path:
    path = write_search(folder, parameters={"size": {"choices": "CHOICES"}})
    path.write_text(path.read_text().replace("CHOICES", f"[{choices}]"))
    return path


@pytest.mark.parametrize("choices", ["n, s", "no, off, 0", "1.10, 1.9", "1.1, 1.10", "007, 1e3, 1_000", "true, 0.5"])
def test_trial_gets_choice_as_typed(tmp_path: Path, choices: str) -> None:
    search = read(write_choices(tmp_path, choices))
    with closing(Trials(tmp_path / "study", search)) as trials:
        arguments = {search.manifest(0, trials.ask().parameters, "")["spec"]["args"][0] for _ in range(10)}
    assert arguments == {f"--size={text}" for text in choices.split(", ")}


def test_study_with_values_of_choices_continues(tmp_path: Path) -> None:
    for choices in ("false, 0.001", "off, 1e-3"):
        with closing(Trials(tmp_path / "study", read(write_choices(tmp_path, choices)))) as trials:
            sizes = {trials.ask().parameters["size"] for _ in range(5)}
    assert sizes == {"off", 0.001}


def test_mistake_in_range_is_one_error(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match=r"yaml: parameters\.lr\.logs: unknown field$"):
        read(write_search(tmp_path, parameters={"lr": {"low": 0.1, "high": 1, "logs": True}}))


def test_ranks_learn_metric_of_search(tmp_path: Path) -> None:
    job = parse_job(with_defaults(read(write_search(tmp_path)).manifest(0, {}, "")))
    (container,) = build_pod(job, 0, 1, AgentEndpoint(url=""))["spec"]["containers"]
    assert {"name": "DISTTRAIN_MAIN_METRIC", "value": "accuracy"} in container["env"]


@pytest.mark.parametrize(
    "command",
    [["python", "train.py"], ["bash", "run.sh", "-c", "a.yaml"], ["sh", "-c", 'python train.py "$@"', "sh"]],
)
def test_script_gets_the_parameters(tmp_path: Path, command: list[str]) -> None:
    search = read(write_search(tmp_path, job={"spec": {"image": "x", "command": command}}, prune=None))
    spec = search.manifest(0, {"lr": 0.5}, "id")["spec"]
    assert [*spec["command"], *spec["args"]] == [*command, "--lr=0.5"]
