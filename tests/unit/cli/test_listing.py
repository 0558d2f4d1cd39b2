"""Tests for `list` and `get`."""

from __future__ import annotations

import io
import json
import os
import signal
import threading
from datetime import timedelta
from typing import Any

import pytest
import yaml
from rich.console import Console
from rich.table import Table

from disttrain.cli import session
from disttrain_api.status import format_result_problems
from disttrain_operator.manifests.status import to_wire
from support.api_objects import condition, job
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi, until
from support.snapshots import CommandJob, active, crashed, idle


@pytest.fixture
def two_jobs(api: FakeApi) -> FakeApi:
    api.put(JOBS, job("mnist") | {"metadata": {"name": "mnist", "managedFields": [{"manager": "x"}]}})
    api.status(
        "mnist",
        state="Running",
        incarnation=2,
        workers={"summary": "2/3"},
        recovery={"count": 1},
        progress={"step": 5, "totalSteps": 10, "loss": 0.123456, "etaSeconds": 65},
        checkpoint={"lastCommitted": {"step": 4, "digest": "d"}},
    )
    api.put(JOBS, job("zeta") | {"metadata": {"name": "zeta", "namespace": "other"}})
    return api


def rows(text: str) -> list[list[str]]:
    return [line.split() for line in text.splitlines()]


def test_table_columns(two_jobs: FakeApi, cli: Cli) -> None:
    header, row = rows(cli("list").out)
    assert header == ["NAME", "STATE", "WORKERS", "STEP", "LOSS", "RECOVERIES", "AGE", "PROBLEMS"]
    assert row[:6] == ["mnist", "Running", "2/3", "5/10", "0.1235", "1"]


def test_last_column_is_not_padded(two_jobs: FakeApi, cli: Cli) -> None:
    lines = cli("list", "-A", "-o", "wide").out.splitlines()
    assert len(lines) == 3
    assert lines == [line.rstrip() for line in lines]


def test_table_is_flushed() -> None:
    pipe = io.BytesIO()
    console = Console(file=io.TextIOWrapper(pipe))
    session.show(console, Table("NAME", box=None))
    assert b"NAME" in pipe.getvalue()


def test_success_with_nan_weights_is_marked(two_jobs: FakeApi, cli: Cli) -> None:
    two_jobs.status(
        "mnist", state="Succeeded", conditions=[condition("Succeeded", "True")], problems="NonFiniteWeights"
    )
    assert rows(cli("list").out)[1][-1] == "NonFiniteWeights"
    assert "mnist Succeeded (NonFiniteWeights)" in cli("follow", "mnist").out


@pytest.mark.parametrize(
    ("spec", "problems"),
    [
        ({"max_failures": 0}, "BudgetExhausted,CodeError"),
        ({"active_deadline": timedelta(seconds=5)}, "DeadlineExceeded"),
    ],
)
def test_failure_is_listed_under_problems(two_jobs: FakeApi, cli: Cli, spec: dict[str, Any], problems: str) -> None:
    planned = CommandJob(**spec)
    planned.plan(1, active(0), crashed(1))
    planned.plan(10, idle(0, 2), idle(1, 2))
    two_jobs.status("mnist", **to_wire(planned.status))
    assert rows(cli("list").out)[1][-1] == problems


def test_outcome_of_failed_job_keeps_problems_of_its_result() -> None:
    assert format_result_problems("DeadlineExceeded,NonFiniteWeights") == "NonFiniteWeights"
    assert format_result_problems("BudgetExhausted,CodeError") is None


def test_wide_and_all_namespaces(two_jobs: FakeApi, cli: Cli) -> None:
    header, first, second = rows(cli("list", "-A", "-o", "wide").out)
    assert header == [
        "NAMESPACE",
        "NAME",
        "STATE",
        "WORKERS",
        "STEP",
        "LOSS",
        "RECOVERIES",
        "AGE",
        "PROBLEMS",
        "CHECKPOINT",
        "ETA",
        "STEPS/S",
        "INTEGRATION",
        "RECOVERY",
        "STARTS",
        "IMAGE",
    ]
    assert first[-8:] == ["step", "4", "1m5s", "-", "-", "-", "2", "trainer:dev"]
    assert second[:3] == ["other", "zeta", "Pending"]


def test_json_and_yaml_omit_managed_fields(two_jobs: FakeApi, cli: Cli) -> None:
    listed = json.loads(cli("list", "-o", "json").out)
    assert (listed["kind"], [i["metadata"]["name"] for i in listed["items"]]) == ("List", ["mnist"])
    one = yaml.safe_load(cli("get", "mnist", "-o", "yaml").out)
    assert one["spec"]["workers"] == 3
    assert "managedFields" not in one["metadata"]


def test_name_output(two_jobs: FakeApi, cli: Cli) -> None:
    assert cli("list", "-o", "name").out == "disttrainjob.disttrain.dev/mnist\n"


def test_empty_namespace(api: FakeApi, cli: Cli) -> None:
    done = cli("list", "-n", "empty")
    assert (done.code, done.out, done.err) == (0, "", "no jobs in namespace empty\n")
    assert json.loads(cli("list", "-o", "json").out)["items"] == []


def test_watch_prints_each_change(two_jobs: FakeApi, cli: Cli) -> None:
    def change_job() -> None:
        until(lambda: any(query.get("watch") for _, _, query in list(two_jobs.requests)))
        two_jobs.status("mnist", state="Suspended")
        two_jobs.remove(JOBS, "mnist")
        threading.Timer(2.0, lambda: os.kill(os.getpid(), signal.SIGINT)).start()

    threading.Thread(target=change_job, daemon=True).start()
    done = cli("list", "-w", "-o", "name")
    assert done.code == 130
    assert done.out.splitlines() == ["disttrainjob.disttrain.dev/mnist"] * 2 + [
        "disttrainjob.disttrain.dev/mnist (deleted)"
    ]


def test_get_missing_job(api: FakeApi, cli: Cli) -> None:
    done = cli("get", "nobody")
    assert (done.code, done.err) == (2, 'error: disttrainjobs.disttrain.dev "nobody" not found\n')
