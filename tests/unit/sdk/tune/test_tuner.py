"""Tests for the tuner against the fake API server. Each trial must get one job and one result across restarts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("optuna")

from disttrain.sdk import Client, Job
from disttrain.sdk.errors import BadInput
from disttrain.sdk.tune import Search, TrialRecord, Trials, Tuner
from disttrain.sdk.tune.tuner import final_value
from support.api_objects import condition, job
from support.apiserver_errors import status_body
from support.fakes.api import JOBS, ErrorResponse, FakeApi


def without_command(**spec: Any) -> dict[str, Any]:
    raw = job(**spec)
    del raw["spec"]["command"]
    return raw


SEARCH: dict[str, Any] = {
    "name": "digits",
    "metric": "accuracy",
    "mode": "max",
    "trials": 4,
    "parallel": 2,
    "parameters": {
        "lr": {"low": 0.001, "high": 1.0, "log": True},
        "hidden": {"low": 8, "high": 64, "step": 8},
        "norm": {"choices": [True, False]},
    },
    "job": without_command(entrypoint="task:build", args=["--epochs=3"], evaluation={"everySteps": 10}),
}


@pytest.fixture
def tuner(client: Client, tmp_path: Path) -> Iterator[Callable[..., Tuner]]:
    """Return a factory for tuners. Each call simulates a restart with the same study file."""
    opened: list[Trials] = []

    def make(**changes: Any) -> Tuner:
        while opened:
            opened.pop().close()
        search = Search.model_validate(SEARCH | changes)
        opened.append(Trials(tmp_path / "digits.study", search))
        return Tuner(client, search, opened[0], sleep=lambda seconds: pytest.fail("nothing to wait for"))

    yield make
    for trials in opened:
        trials.close()


def reconcile(tuner: Tuner) -> list[str]:
    return list(tuner.reconcile())


def trials(tuner: Tuner) -> list[TrialRecord]:
    return list(tuner._trials.all())


def jobs(api: FakeApi) -> list[str]:
    return sorted(name for kind, _, name in api.objects if kind == JOBS)


def progress(api: FakeApi, number: int, step: int, accuracy: float) -> None:
    api.status(f"digits-{number}", progress={"step": step, "metrics": {"accuracy": accuracy}})


def finish(api: FakeApi, number: int, accuracy: float | None) -> None:
    metrics = {"accuracy": accuracy} if accuracy is not None else {"evalLoss": 1.0}
    api.status(
        f"digits-{number}", progress={"step": 100, "metrics": metrics}, conditions=[condition("Succeeded", "True")]
    )


def test_parameters_become_job_arguments(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    messages = reconcile(tuner())
    assert jobs(api) == ["digits-0", "digits-1"], "limited by parallel"
    raw = api.objects[JOBS, "ml", "digits-1"]
    assert raw["metadata"]["labels"] == {"disttrain.dev/study": "digits", "disttrain.dev/trial": "1"}
    epochs, *arguments = raw["spec"]["args"]
    assert epochs == "--epochs=3"
    assert [a.split("=")[0] for a in arguments] == ["--lr", "--hidden", "--norm"]
    values = dict(a.removeprefix("--").split("=") for a in arguments)
    assert 0.001 <= float(values["lr"]) <= 1.0
    assert int(values["hidden"]) % 8 == 0
    assert values["norm"] in ("true", "false")
    assert messages[1].startswith("trial 1: lr=")


def test_search_completes_and_finds_best(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    current = tuner()
    reconcile(current)
    finish(api, 0, 0.5)
    assert "trial 0: accuracy 0.5, the best so far" in reconcile(current)
    assert jobs(api) == ["digits-0", "digits-1", "digits-2"]
    finish(api, 1, 0.9)
    finish(api, 2, 0.7)
    assert "trial 1: accuracy 0.9, the best so far" in reconcile(current)
    finish(api, 3, 0.8)
    assert reconcile(current) == ["trial 3: accuracy 0.8"]
    assert current.done
    best = current._trials.best()
    assert best is not None
    assert (best.number, best.value) == (1, 0.9)
    assert jobs(api) == [f"digits-{n}" for n in range(4)], "finished jobs are kept"


def test_best_evaluation_is_used(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    current = tuner()
    reconcile(current)
    best = {"metric": "accuracy", "value": 0.9, "step": 40}
    api.status(
        "digits-0",
        progress={"step": 100, "metrics": {"accuracy": 0.6}, "best": best},
        conditions=[condition("Succeeded", "True")],
    )
    assert "trial 0: accuracy 0.9, the best so far" in reconcile(current)


def test_restart_submits_pending_trial(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    asked = tuner()._trials.ask()
    assert jobs(api) == []
    second = tuner()
    reconcile(second)
    lr = next(a for a in api.objects[JOBS, "ml", "digits-0"]["spec"]["args"] if a.startswith("--lr="))
    assert float(lr.removeprefix("--lr=")) == asked.parameters["lr"]
    assert len(trials(second)) == 2


def test_restart_does_not_resubmit(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    first = tuner()
    trial = first._trials.ask()
    first._client.submit(first._search.manifest(0, trial.parameters, first._trials.id))
    before = api.objects[JOBS, "ml", "digits-0"]["metadata"]["uid"]
    reconcile(tuner())
    assert api.objects[JOBS, "ml", "digits-0"]["metadata"]["uid"] == before
    assert jobs(api) == ["digits-0", "digits-1"]


def test_restart_records_finished_trials(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    reconcile(tuner())
    finish(api, 0, 0.4)
    api.status("digits-1", conditions=[condition("Failed", "True", "BudgetExhausted", "rank 0: CodeError")])
    messages = reconcile(tuner())
    assert messages[:2] == ["trial 0: accuracy 0.4, the best so far", "trial 1: failed: rank 0: CodeError"]
    assert jobs(api) == [f"digits-{n}" for n in range(4)]


def test_succeeded_job_counts_while_being_deleted(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    reconcile(tuner())
    finish(api, 0, 0.4)
    for number in range(2):
        raw = api.objects[JOBS, "ml", f"digits-{number}"]
        api.put(JOBS, raw | {"metadata": raw["metadata"] | {"deletionTimestamp": "2030-01-01T00:00:00Z"}})
    messages = reconcile(tuner())
    assert messages[:2] == ["trial 0: accuracy 0.4, the best so far", "trial 1: failed: job digits-1 was deleted"]


def test_restart_proposes_new_parameters(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    first = tuner(trials=2)
    reconcile(first)
    second = tuner(trials=4, parallel=4)
    reconcile(second)
    proposed = [t.parameters["lr"] for t in trials(second)]
    assert len(set(proposed)) == 4


def test_poor_trial_is_pruned_and_deleted(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    current = tuner(prune={"startupTrials": 2}, parallel=3)
    reconcile(current)
    for number in (0, 1):
        for step in (10, 20):
            progress(api, number, step, 0.9)
            reconcile(current)
        finish(api, number, 0.9)
    progress(api, 2, 12, 0.2)
    assert "trial 2: pruned at step 12, accuracy 0.2" in reconcile(current)
    assert trials(current)[2].state == "pruned"
    assert "digits-2" not in jobs(api)
    reconcile(tuner())
    assert "digits-2" not in jobs(api), "the job is not submitted again"


def test_restart_deletes_job_of_pruned_trial(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    first = tuner()
    reconcile(first)
    first._trials.report_metric(0, 10, 0.5)
    first._trials.prune(0)
    assert "digits-0" in jobs(api)
    reconcile(tuner())
    assert "digits-0" not in jobs(api)


def test_values_are_recorded_at_evaluation_steps(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    """The status is written at arbitrary steps, while evaluations happen every 10 steps."""
    current = tuner()
    reconcile(current)
    for step, accuracy in ((7, 0.0), (13, 0.3), (17, 0.3), (45, 0.6), (31, 0.5)):
        progress(api, 0, step, accuracy)
        reconcile(current)
    assert dict(trials(current)[0].values_by_step) == {10: 0.3, 20: 0.3, 30: 0.3, 40: 0.6}


def test_missed_evaluations_do_not_cause_pruning(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    """Two trials are observed only at steps 10 and 500. A third must not be compared with their late values."""
    current = tuner(prune={"startupTrials": 2})
    reconcile(current)
    for step, accuracy in ((10, 0.3), (500, 0.9)):
        for number in range(2):
            progress(api, number, step, accuracy)
        reconcile(current)
    for number in range(2):
        finish(api, number, 0.9)
    reconcile(current)
    progress(api, 2, 20, 0.5)
    assert not any("pruned" in messages for messages in reconcile(current))


def test_startup_problem_is_reported_once(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    current = tuner()
    reconcile(current)
    api.status("digits-1", conditions=[condition("WorkersReady", "False", "Unschedulable", "no node has room")])
    assert reconcile(current) == ["trial 1 has not started: no node has room"]
    assert reconcile(current) == []


def test_normal_start_and_returning_problem_are_not_reported(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    current = tuner()
    reconcile(current)
    messages = []
    for reason in ("WaitingForWorkers", "PartialGroup", "ErrImagePull", "ImagePullBackOff", "ErrImagePull"):
        api.status("digits-1", conditions=[condition("WorkersReady", "False", reason, reason)])
        messages += reconcile(current)
    assert messages == ["trial 1 has not started: ErrImagePull", "trial 1 has not started: ImagePullBackOff"]


def test_missing_metric_or_deleted_job_fails_trial(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    current = tuner()
    reconcile(current)
    finish(api, 0, None)
    api.remove(JOBS, "digits-1")
    messages = reconcile(current)
    assert "trial 0: failed: job digits-0 has no metric accuracy in its status, only evalLoss" in messages
    assert "trial 1: failed: job digits-1 was deleted" in messages


def test_training_loss_can_be_the_metric() -> None:
    assert final_value(Job(job() | {"status": {"progress": {"step": 5, "loss": 0.25}}}), "loss") == 0.25


def test_unrelated_job_is_not_modified(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    api.put(JOBS, job("digits-0"))
    before = api.objects[JOBS, "ml", "digits-0"]
    with pytest.raises(BadInput, match="is not a trial of this search"):
        reconcile(tuner())
    assert api.objects[JOBS, "ml", "digits-0"] == before


def test_changed_choices_are_rejected(tuner: Callable[..., Tuner]) -> None:
    """A search file may be edited, but not in a way that changes the meaning of existing trials."""
    tuner(parameters={"kind": {"choices": ["a", "b"]}})._trials.ask()
    edited = tuner(parameters={"kind": {"choices": ["a", "c"]}})
    with pytest.raises(BadInput, match="revert the change, or give the search another name"):
        edited._trials.ask()
    assert [trial.state for trial in edited._trials.all()] == ["running", "failed"]


def test_changed_namespace_is_rejected(api: FakeApi, tuner: Callable[..., Tuner], config: Path) -> None:
    """With a forgotten -n or a changed context, none of the search's jobs would be found."""
    reconcile(tuner())
    again = tuner()
    again._client = Client(kubeconfig=config, namespace="elsewhere")
    with pytest.raises(
        BadInput, match="running trials in namespace ml of .*, but the tuner is using namespace elsewhere"
    ):
        reconcile(again)
    assert [trial.running for trial in trials(again)] == [True, True] and jobs(api) == ["digits-0", "digits-1"]


def test_partly_sampled_trial_fails(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    first = tuner()
    first._trials._study.ask().suggest_float("lr", 0.001, 1.0, log=True)
    messages = reconcile(tuner())
    assert messages[0] == "trial 0: failed: the tuner stopped while sampling its parameters"
    assert jobs(api) == ["digits-1", "digits-2"]


def test_study_file_is_locked(tuner: Callable[..., Tuner], tmp_path: Path) -> None:
    tuner()
    with pytest.raises(BadInput, match="another tuner is using"):
        Trials(tmp_path / "digits.study", Search.model_validate(SEARCH))


@pytest.mark.parametrize("status", [500, 503])
def test_server_errors_are_retried_with_backoff(api: FakeApi, client: Client, tmp_path: Path, status: int) -> None:
    """The delay doubles, and the interrupted trial still gets its job."""
    search = Search.model_validate(SEARCH | {"parallel": 2, "trials": 2})
    store = Trials(tmp_path / "s", search)
    api.faults = [ErrorResponse("PATCH", "digits-1", status, "not now") for _ in range(2)]
    slept: list[float] = []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        if not api.faults:
            for name in jobs(api):
                finish(api, int(name[-1]), 0.5)

    messages = list(Tuner(client, search, store, sleep).run(poll=1.0))
    store.close()
    assert messages[1] == f"the API server returned {status}: not now; trying again in 2 s"
    assert slept == [2.0, 4.0, 1.0]
    assert messages[3] == "trial 0: accuracy 0.5, the best so far"
    assert messages[-1] == "trial 1: accuracy 0.5"


def test_run_polls_until_done(api: FakeApi, client: Client, tmp_path: Path) -> None:
    """One job finishes during each sleep of the tuner."""
    search = Search.model_validate(SEARCH | {"parallel": 1, "trials": 2})
    store = Trials(tmp_path / "s", search)

    def sleep(seconds: float) -> None:
        for number in range(2):
            if (JOBS, "ml", f"digits-{number}") in api.objects:
                finish(api, number, 0.5 + number / 10)

    messages = list(Tuner(client, search, store, sleep).run())
    store.close()
    assert messages[-1] == "trial 1: accuracy 0.6, the best so far"


@pytest.mark.parametrize("changes", [{"mode": "min"}, {"metric": "evalLoss"}])
def test_changed_objective_is_rejected(api: FakeApi, tuner: Callable[..., Tuner], changes: dict[str, Any]) -> None:
    """Optuna would keep optimizing in the original direction."""
    reconcile(tuner())
    with pytest.raises(BadInput, match="optimize accuracy max"):
        tuner(**changes)
    assert reconcile(tuner()) == []


def test_unadmitted_trial_is_reported(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    current = tuner()
    reconcile(current)
    api.status("digits-0", conditions=[condition("Admitted", "False", "ClaimNotFound", "there is no claim")])
    assert reconcile(current) == ["trial 0 has not started: there is no claim"]


def test_copied_job_is_ignored(api: FakeApi, tuner: Callable[..., Tuner]) -> None:
    """A copy of a job has the same labels."""
    current = tuner()
    reconcile(current)
    copy = deepcopy(api.objects[JOBS, "ml", "digits-1"])
    copy["metadata"]["name"] = "digits-long"
    api.put(JOBS, copy)
    api.remove(JOBS, "digits-1")
    assert "trial 1: failed: job digits-1 was deleted" in reconcile(current)
    assert "digits-long" in jobs(api)


def test_quota_error_is_retried(api: FakeApi, client: Client, tmp_path: Path) -> None:
    search = Search.model_validate(SEARCH | {"parallel": 2, "trials": 2})
    store = Trials(tmp_path / "s", search)
    api.faults = [ErrorResponse("PATCH", "digits-1", 403, status_body(403, "Forbidden", "exceeded quota: jobs"))]
    messages = list(
        Tuner(client, search, store, lambda _: [finish(api, int(n[-1]), 0.5) for n in jobs(api)]).run(poll=1.0)
    )
    store.close()
    assert "exceeded quota" in messages[1] and messages[-1].startswith("trial 1: accuracy")
