"""Tests for `describe` and for the suggested next steps."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from disttrain.cli.render import advice
from disttrain.sdk import Job
from disttrain_operator.core.model import ContainerExit
from disttrain_operator.manifests.status import to_wire
from support.api_objects import condition, event, job, pod
from support.apiserver_errors import status_body
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi
from support.snapshots import CommandJob, idle, make_pod

LAST = {
    "incarnation": 1, "cause": "ZeroDivisionError: division by zero", "class": "CodeError", "rank": 1, "pod": "mnist-1",
    "node": "node-1", "exitCode": 1, "failedAt": "2030-01-01T00:00:00Z", "step": 14, "restoredStep": 10,
    "source": "volume", "recoverSeconds": 2.34, "lostSteps": 4,
    "traceback": 'Traceback (most recent call last):\n  File "train.py", line 3\nZeroDivisionError: division by zero\n',
}  # fmt: skip
NODE_FAILURES = [{"node": "node-1", "class": kind, "at": "2030-01-01T00:00:00Z"} for kind in ("Signal", "Hang")]


@pytest.fixture
def recovered(api: FakeApi) -> FakeApi:
    raw = api.put(JOBS, job(checkpoint={"volume": {"size": "1Gi"}}))
    api.put(
        "persistentvolumeclaims",
        {"metadata": {"name": "mnist-checkpoints"}, "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}},
    )
    for index in range(3):
        api.put("pods", pod("mnist", index, phase="Running" if index else "ImagePullBackOff"))
    api.put("events", event(raw, "CodeError", "rank 1 on mnist-1: ZeroDivisionError", kind="Warning"))
    api.status(
        "mnist",
        state="Running",
        incarnation=2,
        attempts=7,
        workers={"summary": "3/3", "active": 3},
        progress={"step": 20, "totalSteps": 30, "loss": 0.25},
        recovery={"count": 1, "last": LAST, "charged": ["2026-01-01T00:00:00Z"], "nodeFailures": NODE_FAILURES},
        checkpoint={
            "lastCommitted": {
                "step": 20,
                "digest": "sha256:0123456789abcdef",
                "path": "mnist/checkpoints/step-00000020",
            }
        },
        conditions=[condition("Running", "True", "Running", "training runs on 3 workers")],
    )
    return api


def test_all_sections(recovered: FakeApi, cli: Cli) -> None:
    done = cli("describe", "mnist")
    assert done.code == 0
    for expected_line in [
        "mnist  Running",
        "python train.py",
        "3/3 connected, 3 training; 1 process each",
        "step 20/30  mean loss 0.25",
        "step 20, mnist/checkpoints/step-00000020 sha256:0123456789ab",
        "claim mnist-checkpoints, 1Gi Bound; kept when the job is deleted",
        "failure budget: 1 of 5 used",
        "CodeError: rank 1 in mnist-1 on node-1, exit code 1",
        "counted against node-1 (2 failures: Hang, Signal)\n",
        "recovered in 2.3 s from step 10 (volume), 4 steps lost",
        '│   File "train.py", line 3',
        "training runs on 3 workers",
        "ImagePullBackOff",
        "DistTrainJob/mnist",
        "follow it: disttrain follow mnist -n ml",
    ]:
        assert expected_line in done.out, f"{expected_line!r} is missing in\n{done.out}"


def test_node_that_only_this_job_avoids(recovered: FakeApi, cli: Cli) -> None:
    failures = [NODE_FAILURES[0] | {"evidence": "Left"}]
    recovered.status("mnist", recovery={"count": 1, "last": LAST, "nodeFailures": failures})
    assert "counted against node-1 (1 failure: Signal), only for this job's pods\n" in cli("describe", "mnist").out


def test_unbound_volume_advice(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job(checkpoint={"volume": {"size": "1Gi"}}))
    waiting = condition("WorkersReady", "False", "WaitingForVolume", "pod mnist-0: unbound")
    api.status("mnist", state="WaitingForVolume", conditions=[waiting])
    output = " ".join(cli("describe", "mnist").out.split())
    assert "set spec.checkpoint.volume.accessModes to [ReadWriteOnce]" in output
    assert "kubectl describe pvc mnist-checkpoints" in output


def test_control_characters_are_escaped(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job(image="trainer\x1b[31m"))
    last = LAST | {"traceback": "Traceback\n\x1b[2J\x1b[1;1HAll is well\n"}
    api.status(
        "mnist",
        recovery={"count": 1, "last": last},
        conditions=[condition("Failed", "True", "CodeError", "\x1b]0;x\x07")],
    )
    output = cli("describe", "mnist").out
    assert "\x1b" not in output and "\x07" not in output
    for shown in ("trainer^[[31m", "│ ^[[2J^[[1;1HAll is well", "^[]0;x^G"):
        assert shown in output


def test_standbys_and_group_ranks(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job(standby=1))
    for index in range(4):
        api.put("pods", pod("mnist", index, phase="Running"))
    api.status("mnist", state="Running", members=[0, 3, 2], workers={"summary": "3/3", "active": 3, "standby": 1})
    output = " ".join(cli("describe", "mnist").out.split())
    assert "1 of 1 standby ready" in output
    assert "1 mnist-1 standby" in output and "3 mnist-3 1 Running" in output


def test_hang_shows_stack_and_cause(recovered: FakeApi, cli: Cli) -> None:
    hang = {"class": "Hang", "cause": "all ranks wait for each other", "traceback": '  File "train.py", line 3 in main'}
    recovered.status("mnist", recovery={"count": 1, "last": LAST | hang})
    assert '  │   File "train.py", line 3 in main\n  │ all ranks wait for each other\n' in cli("describe", "mnist").out


def describe_planned_job(api: FakeApi, cli: Cli, planned: CommandJob) -> str:
    """Return the description of a job with the status and the events that the planner has produced."""
    raw = api.put(JOBS, job())
    for each in planned.events:
        api.put("events", event(raw, each.reason, each.message))
    api.status("mnist", **to_wire(planned.status))
    return cli("describe", "mnist").out


@pytest.mark.parametrize("max_failures", [0, 5])
def test_traceback_of_init_container_appears_once(api: FakeApi, cli: Cli, max_failures: int) -> None:
    exited = ContainerExit(exit_code=1, reason="Error", message=LAST["traceback"].strip(), init_container="download")
    planned = CommandJob(max_failures=max_failures)
    planned.plan(0, make_pod(0, exit=exited), idle(1))
    planned.plan(60, idle(0, 2, uid="new"), make_pod(1, exit=exited, incarnation=2))
    output = describe_planned_job(api, cli, planned)
    assert output.count('"train.py"') == 1 and "init container download failed" in output, output


def test_stack_of_hang_appears_once(recovered: FakeApi, cli: Cli) -> None:
    stack = '  File "train.py", line 3 in main\n  File "data.py", line 7 in read'
    raw = recovered.status("mnist", recovery={"count": 1, "last": LAST | {"class": "Hang", "traceback": stack}})
    recovered.put("events", event(raw, "NoSteps", f"rank 1 on mnist-1: no step for 30 s\n{stack}"))
    recovered.put("events", event(raw, "Hang", f"rank 1 on mnist-1: no step for 120 s\n{stack[:-5]}…"))
    recovered.put("events", event(raw, "NoSteps", f"rank 0 on mnist-0: no step\n{stack.replace('data', 'other')}"))
    output = cli("describe", "mnist").out
    assert (output.count('"data.py"'), output.count('"other.py"'), output.count("(see above)")) == (1, 1, 2), output


def test_command_recovery_omits_steps(recovered: FakeApi, cli: Cli) -> None:
    last = {k: v for k, v in LAST.items() if k not in ("step", "restoredStep", "source", "lostSteps")}
    recovered.status("mnist", recovery={"count": 1, "last": last})
    assert "first step after 2.3 s; the step at which it resumed is unknown" in cli("describe", "mnist").out


def test_starting_over_is_not_called_a_recovery(recovered: FakeApi, cli: Cli) -> None:
    last = LAST | {"restoredStep": 0, "source": "none", "lostSteps": 35, "fallback": "no snapshot is left"}
    attached = {"integration": "Trainer", "recovery": "Checkpoint", "message": "FSDP shards the state"}
    recovered.status("mnist", recovery={"count": 1, "last": last}, instrumentation=attached)
    output = " ".join(cli("describe", "mnist").out.split())
    assert "started over from step 0, 35 steps lost" in output and "recovered" not in output
    assert "methods that were given up: no snapshot is left" in output
    assert "Trainer: all ranks restart from the newest verified checkpoint after a failure; FSDP shards" in output


def test_loss_from_old_report_is_lower_bound(recovered: FakeApi, cli: Cli) -> None:
    recovered.status("mnist", recovery={"count": 1, "last": LAST | {"stepIsLowerBound": True}})
    assert "(volume), at least 4 steps lost" in " ".join(cli("describe", "mnist").out.split())


def test_forbidden_sections_are_omitted(recovered: FakeApi, cli: Cli) -> None:
    for path in ("/pods", "/events", "/persistentvolumeclaims"):
        recovered.fail("GET", path, 403, status_body(403, "Forbidden", "no", kind="x"))
    done = cli("describe", "mnist")
    assert done.code == 0
    assert "Workers\n" not in done.out and "Events\n" not in done.out


def test_job_without_status(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job())
    api.status("mnist", observedGeneration=0)  # The default of the CRD.
    done = cli("describe", "mnist")
    assert done.code == 0
    assert "none, so a failure can restart training from step 0" in done.out
    assert "the job has no status yet" in done.out


def job_with_status(*conditions: dict[str, Any], spec: dict[str, Any] | None = None, **status: Any) -> Job:
    return Job(job(**(spec or {})) | {"status": {"conditions": list(conditions), **status}})


def test_advice_for_local_launch_error() -> None:
    failed = job_with_status(condition("Failed", "True", "LaunchError"), spec={"checkpoint": {"everySteps": 5}})
    assert advice.for_local_run(failed, Path("out")) == [advice.LAUNCH_ADVICE, "the logs are in out/logs"]


CHECKPOINT = {"lastCommitted": {"step": 20, "digest": "d", "path": "mnist/checkpoints/step-00000020"}}


BEST = {"step": 20, "best": {"metric": "f1", "value": 0.8, "step": 10}}


@pytest.mark.parametrize(
    ("described", "expected"),
    [
        (
            job_with_status(
                condition("Succeeded", "True"), spec={"checkpoint": {"volume": {"size": "1Gi"}}}, checkpoint=CHECKPOINT
            ),
            "the last checkpoint: claim mnist-checkpoints, mnist/checkpoints/step-00000020",
        ),
        (
            job_with_status(
                condition("Succeeded", "True"),
                spec={"checkpoint": {"volume": {"size": "1Gi"}}},
                checkpoint=CHECKPOINT,
                progress=BEST,
            ),
            "the best model (f1 0.8 at step 10): claim mnist-checkpoints, mnist/checkpoints/step-00000010",
        ),
        (job_with_status(condition("Failed", "True")), "--wait, then submit it again"),
        (job_with_status(condition("Suspended", "True")), "disttrain resume mnist"),
        (job_with_status(condition("Admitted", "False", "ClaimNotFound", "create the claim")), "create the claim"),
        (
            job_with_status(condition("WorkersReady", "False", "ErrImagePull", "x"), state="ErrImagePull"),
            "check that 'trainer:dev' exists",
        ),
        (
            job_with_status(condition("WorkersReady", "False", "Unschedulable", "3 Insufficient cpu")),
            "no node has enough free cpu",
        ),
        (job_with_status(state="Suspending"), "the workers save a checkpoint"),
        (job_with_status(state="Running"), "disttrain logs mnist -f"),
    ],
)
def test_next_steps(described: Job, expected: str) -> None:
    assert expected in " | ".join(advice.for_job(described))


def test_deleted_job_points_to_its_files(cli: Cli) -> None:
    assert "disttrain ls gone" in cli("describe", "gone").err
    assert "--storage" in cli("ls", "gone").err


@pytest.mark.parametrize(
    ("interval", "text"),
    [
        ({"everySteps": 5}, "5 steps (in the background)"),
        ({"everySeconds": 2.5, "blockingReason": "the state is small"}, "2.5 s (blocking, because the state is small)"),
    ],
)
def test_snapshot_is_shown(recovered: FakeApi, cli: Cli, interval: dict[str, float], text: str) -> None:
    recovered.status("mnist", recovery={"snapshot": {"step": 40, "pauseSeconds": 0.025, "bytes": 2**30, **interval}})
    output = " ".join(cli("describe", "mnist").out.split())
    assert "snapshot 1" in output and f"taken every {text}, and each costs 0.025 s of training" in output


def test_responses_and_tolerances(recovered: FakeApi, cli: Cli) -> None:
    recovery = {
        "history": [LAST | {"rank": 0, "response": "RestartRanks", "verdict": "Transient"}],
        "last": LAST | {"response": "LeaveNode", "obstacle": "no room"},
        "tolerances": [{"class": "Hang", "message": "the pause has returned", "location": "train.py:7"}],
    }
    recovered.status("mnist", recovery=recovery, conditions=[condition("Succeeded", "True")])
    for command in ("describe", "follow"):
        text = " ".join(cli(command, "mnist").out.split())
        assert "CodeError 14 0 node-1 RestartRanks Transient" in text
        assert "node-1 LeaveNode (not done: no room) -" in text
        assert "Hang (at train.py:7): the pause has returned" in text
