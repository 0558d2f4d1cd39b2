"""Tests for `submit` and `follow`, whose exit codes reflect the job's result."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from typing import Any

import pytest

from disttrain.cli import submit
from disttrain.cli.follow import FollowView
from support.api_objects import condition, event, job, pod
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi, until, when_watched

File = Callable[[dict[str, Any]], str]
RUNNING = {"state": "Running", "workers": {"summary": "3/3"}, "progress": {"step": 10, "totalSteps": 30, "loss": 0.5}}


def test_submit_without_terminal_does_not_follow(api: FakeApi, cli: Cli, file: File) -> None:
    done = cli("submit", "-f", file(job()))
    assert (done.code, done.out) == (0, "")
    assert done.err == "disttrainjob mnist created\nto follow it: disttrain follow mnist -n ml\n"


def test_success_exits_0(api: FakeApi, cli: Cli, file: File) -> None:
    def run_job() -> None:
        api.status(
            "mnist", **RUNNING, conditions=[condition("Running", "True", "Running", "training runs on 3 workers")]
        )
        api.status(
            "mnist",
            state="Succeeded",
            conditions=[condition("Succeeded", "True", "WorkersFinished", "all 3 workers finished at step 30")],
        )

    when_watched(api, run_job)
    done = cli("submit", "-f", file(job()), "--follow")
    assert done.code == 0
    assert "Running            training runs on 3 workers" in done.out
    assert "mnist Succeeded: all 3 workers finished at step 30" in done.out
    assert "→ view the logs: disttrain logs mnist -n ml" in done.out


def test_failure_exits_1_with_traceback(api: FakeApi, cli: Cli, file: File) -> None:
    last = {
        "class": "CodeError",
        "rank": 1,
        "pod": "mnist-1",
        "traceback": "Traceback (most recent call last):\nValueError: no",
        "cause": "ValueError: no",
    }
    failed = [condition("Failed", "True", "BudgetExhausted", "failure 6, allowed are 5")]
    when_watched(
        api, lambda: api.status("mnist", state="Failed", conditions=failed, recovery={"count": 5, "last": last})
    )
    done = cli("submit", "-f", file(job()), "--follow")
    assert done.code == 1
    assert "mnist Failed: failure 6, allowed are 5" in done.out
    assert "│ ValueError: no" in done.out
    assert "disttrain logs mnist -n ml --errors" in done.out


def test_deletion_exits_1(api: FakeApi, cli: Cli, file: File) -> None:
    when_watched(api, lambda: api.remove(JOBS, "mnist"))
    done = cli("submit", "-f", file(job()), "--follow")
    assert done.code == 1
    assert "job mnist was deleted; its checkpoints are kept" in done.out


def test_ctrl_c_exits_130(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job())
    when_watched(api, lambda: os.kill(os.getpid(), signal.SIGINT))
    done = cli("follow", "mnist")
    assert done.code == 130
    assert "the job keeps running; to follow it again: disttrain follow mnist -n ml" in done.err
    assert (JOBS, "ml", "mnist") in api.objects


def test_ctrl_c_message_follows_closing_the_view(api: FakeApi, cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    order: list[str] = []
    close = FollowView.__exit__
    monkeypatch.setattr(FollowView, "__exit__", lambda *args: order.append("closed") or close(*args))
    monkeypatch.setattr(submit, "_interrupted", lambda *_: order.append("printed") or 130)
    api.put(JOBS, job())
    when_watched(api, lambda: os.kill(os.getpid(), signal.SIGINT))
    assert cli("follow", "mnist").code == 130
    assert order == ["closed", "printed"]


def test_messages_are_not_repeated(api: FakeApi, cli: Cli) -> None:
    raw = api.put(JOBS, job())
    restart = "rank 1 on mnist-1: killed; restart 1 begins"

    def run_job() -> None:
        api.put("events", event(pod("mnist", 1), "BackOff", "Back-off pulling image", kind="Warning"))
        api.put("events", event(raw, "Signal", restart, kind="Warning"))
        api.status(
            "mnist",
            conditions=[
                condition("Running", "False", "Restarting", restart),
            ],
            recovery={"last": {"class": "Signal"}},
        )
        until(lambda: True)
        ended = "all 3 workers finished"
        api.status(
            "mnist",
            conditions=[
                condition("Running", "False", "Finished", ended),
                condition("Succeeded", "True", "WorkersFinished", ended),
            ],
        )

    when_watched(api, lambda: threading.Timer(0.3, run_job).start())
    done = cli("follow", "mnist")
    assert done.code == 0
    assert done.out.count(restart) == 1
    assert done.out.count("all 3 workers finished\n") == 2  # Once as a log line and once in the summary.
    assert "Finished           all" not in done.out.replace("WorkersFinished", "")


def test_plain_progress_lines(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job())
    api.status("mnist", **RUNNING | {"checkpoint": {"lastCommitted": {"step": 5, "digest": "sha256:x"}}})
    when_watched(api, lambda: api.status("mnist", state="Succeeded", conditions=[condition("Succeeded", "True")]))
    assert "step 10/30  mean loss 0.5  workers 3/3  checkpoint step 5" in cli("follow", "mnist").out


@pytest.mark.parametrize(
    ("raw", "expected"),
    [
        (
            job(wrkers=1),
            ["error: the API server rejected the job", "spec.wrkers: unknown field, did you mean spec.workers?"],
        ),
        (
            job(workers=0),
            ["spec.workers: 0: should be greater than or equal to 1", "spec: set exactly one of entrypoint"],
        ),
        ({"kind": "Pod"}, ["contains no DistTrainJob, only: Pod"]),
        (job() | {"apiVersion": "disttrain.dev/v2"}, ["this client supports only disttrain.dev/v1alpha1"]),
    ],
)
def test_invalid_file_exits_2(cli: Cli, file: File, raw: dict[str, Any], expected: list[str]) -> None:
    done = cli("submit", "-f", file(raw))
    assert done.code == 2
    assert all(sentence in done.err for sentence in expected), done.err
    assert "Traceback" not in done.err


def test_finished_job_suggests_rerun(api: FakeApi, cli: Cli, file: File) -> None:
    api.put(JOBS, job())
    api.status("mnist", state="Succeeded", conditions=[condition("Succeeded", "True")])
    done = cli("submit", "-f", file(job()), "--follow")
    assert done.code == 0
    assert "disttrainjob mnist unchanged" in done.err
    assert "it has already succeeded; to run it again: disttrain delete mnist -n ml --wait" in done.err


def test_dry_run(api: FakeApi, cli: Cli, file: File) -> None:
    done = cli("submit", "-f", file(job()), "--dry-run")
    assert (done.code, done.err) == (0, "disttrainjob mnist created (dry run)\n")
    assert not api.objects


def test_namespace_mismatch(api: FakeApi, cli: Cli, file: File) -> None:
    raw = job()
    raw["metadata"]["namespace"] = "a"
    done = cli("submit", "-f", file(raw), "-n", "b")
    assert done.code == 2
    assert "specifies namespace 'a', but --namespace is 'b'" in done.err
    assert cli("submit", "-f", file(raw)).code == 0
    assert (JOBS, "a", "mnist") in api.objects


def test_kubectl_plugin_name(cli: Cli, file: File, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["/usr/local/bin/kubectl-disttrain"])
    assert "kubectl disttrain follow mnist" in cli("submit", "-f", file(job())).err
