"""Tests for `submit --fresh`, and for how `describe` and `tune` handle reruns."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from disttrain.sdk import Client, Job
from disttrain.sdk.check import check
from disttrain.sdk.run.draft import draft_job
from disttrain.sdk.run.options import JobOptions
from disttrain.sdk.tune.search import Search
from support.api_objects import condition, event, job
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi

File = Callable[[dict[str, Any]], str]
VOLUME = {"volume": {"size": "1Gi"}}


def build_task(checkpoint: dict[str, Any] = VOLUME, **spec: Any) -> dict[str, Any]:
    manifest = job(entrypoint="a:b", checkpoint=checkpoint, **spec)
    del manifest["spec"]["command"]
    return manifest


def test_fresh_sets_never_and_later_submits_keep_it(cli: Cli, file: File) -> None:
    assert cli("submit", "-f", file(build_task()), "--fresh").code == 0
    assert Client().get_job("mnist").spec["checkpoint"] == VOLUME | {"resume": "Never"}
    assert cli("submit", "-f", file(build_task(suspend=True))).code == 0
    spec = Client().get_job("mnist").spec
    assert (spec["suspend"], spec["checkpoint"].get("resume")) == (True, "Never")


def test_fresh_is_refused_for_an_existing_job(cli: Cli, file: File) -> None:
    assert cli("submit", "-f", file(build_task()), "--fresh").code == 0
    again = cli("submit", "-f", file(build_task()), "--fresh")
    assert again.code == 2 and "disttrain delete mnist -n ml --wait" in again.err


def test_fresh_applies_to_a_command(cli: Cli, file: File) -> None:
    assert cli("submit", "-f", file(job(checkpoint=VOLUME)), "--fresh").code == 0
    assert Client().get_job("mnist").spec["checkpoint"]["resume"] == "Never"


def test_describe_shows_the_model_of_a_job_that_trained_zero_steps(api: FakeApi, cli: Cli) -> None:
    path = "/checkpoints/mnist/checkpoints/step-00000060"
    api.put(JOBS, build_task())
    succeeded = [condition("Succeeded", "True", "NothingToTrain")]
    api.status(
        "mnist", state="Succeeded", conditions=succeeded, checkpoint={"inheritedStep": 60, "inheritedPath": path}
    )
    out = cli("describe", "mnist").out
    assert "step 60, from an earlier job" in out and f"the trained model: claim mnist-checkpoints, {path}" in out


def test_describe_shows_both_ways_forward(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, build_task())
    api.status("mnist", state="Failed", conditions=[condition("Failed", "True", "RunChanged")])
    out = cli("describe", "mnist").out
    assert "set spec.checkpoint.resume to Always" in out and "submit it again with --fresh" in out


def test_describe_prints_long_message_once(api: FakeApi, cli: Cli) -> None:
    cause = "the checkpoints are from a different run: " + "args differ; " * 30 + "Nothing was trained."
    message = f"rank 0 on mnist-0: {cause}"
    stored = api.put(JOBS, build_task())
    api.put("events", event(stored, "RunChanged", message[:300], kind="Warning"))
    conditions = [condition("Running", "False", "Failed", message), condition("Failed", "True", "RunChanged", message)]
    api.status("mnist", state="Failed", conditions=conditions)
    assert cli("describe", "mnist").out.count("a different run") == 1
    api.status("mnist", recovery={"count": 0, "last": {"class": "RunChanged", "pod": "mnist-0", "cause": cause}})
    out = cli("describe", "mnist").out
    assert out.count("a different run") == 1 and cause in out
    assert out.count("rank 0 on mnist-0: (see above)") == 3


def test_trials_do_not_resume_an_earlier_search() -> None:
    search = {"name": "s", "metric": "m", "mode": "min", "trials": 1, "parameters": {"lr": {"choices": [1, 2]}}}
    trial = Search.model_validate(search | {"job": build_task()}).manifest(0, {"lr": 1}, "id")
    assert trial["spec"]["checkpoint"] == VOLUME | {"resume": "Never"}
    with pytest.raises(ValueError, match="resume: Always"):
        Search.model_validate(search | {"job": build_task(VOLUME | {"resume": "Always"})})


@pytest.mark.parametrize("step", [None, 7])
def test_chosen_step_is_not_inherited(step: int | None) -> None:
    previous = Job(build_task(VOLUME | {"resumeFromStep": 20}))
    draft = draft_job(JobOptions(resume_job="mnist", from_step=step), "ml", previous, print)
    assert draft.job["spec"]["checkpoint"].get("resumeFromStep") == step


def test_chosen_step_excludes_privacy_and_fresh() -> None:
    chosen = VOLUME | {"resumeFromStep": 20}
    privacy = {"noiseMultiplier": 1.0, "maxGradNorm": 1.0, "delta": 1e-5}
    assert check(build_task(chosen)) == []
    assert "spent twice" in str(check(build_task(chosen, strategy={"privacy": privacy})))
    assert "Remove one of them" in str(check(build_task(chosen | {"resume": "Never"})))


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        ("RunChanged", "disttrain delete mnist --keep-claim --wait"),
        ("ProgramError", "dtj mnist disttrain.dev/keep-claim=true && kubectl replace --force"),
    ],
)
def test_advice_to_continue_keeps_the_claim(api: FakeApi, cli: Cli, reason: str, advice: str) -> None:
    api.put(JOBS, build_task({"volume": {"size": "1Gi", "whenDeleted": "Delete"}}))
    api.status("mnist", state="Failed", progress={"step": 9}, conditions=[condition("Failed", "True", reason)])
    assert advice in " ".join(cli("describe", "mnist").out.split()).replace(" -n ml", "")
    assert "its checkpoints remain" in cli("delete", "mnist", "--keep-claim").err
