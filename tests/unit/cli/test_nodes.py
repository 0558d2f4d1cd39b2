"""Tests for `nodes`."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from disttrain.cli import session
from support.api_objects import job
from support.apiserver_errors import status_body
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi

NOW = datetime(2030, 1, 1, 12, tzinfo=UTC)


@pytest.fixture(autouse=True)
def fixed_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "now", lambda: NOW)


def node_failure(node: str, kind: str, minutes: int) -> dict[str, Any]:
    return {"node": node, "class": kind, "at": (NOW - timedelta(minutes=minutes)).isoformat()}


@pytest.fixture
def failing_nodes(api: FakeApi) -> FakeApi:
    api.put(JOBS, job("mnist"))
    api.put(JOBS, job("zeta") | {"metadata": {"name": "zeta", "namespace": "other"}})
    api.put(JOBS, job("quiet"))
    api.status(
        "mnist",
        recovery={"count": 1, "nodeFailures": [node_failure("bad", "Node", 60), node_failure("odd", "Gremlin", 1)]},
    )
    failures = [node_failure("bad", "Signal", 0), node_failure("meh", "Hang", 60), node_failure("bad", "Hang", 0)]
    api.objects["disttrainjobs", "other", "zeta"]["status"] = {"recovery": {"count": 3, "nodeFailures": failures}}
    return api


def test_scores_combine_all_jobs(failing_nodes: FakeApi, cli: Cli) -> None:
    done = cli("nodes")
    assert done.code == 0, done.err
    head, first = (" ".join(line.split()) for line in done.out.splitlines())
    assert head == "NODE SCORE AVOIDED FAILURES LAST JOBS"
    assert first == "bad 1.10 for 1h8m 3 0s ago ml/mnist (Node), other/zeta (Hang, Signal)"


def test_low_score_is_not_avoided(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job("mnist"))
    api.status("mnist", recovery={"count": 1, "nodeFailures": [node_failure("meh", "Signal", 30)]})
    assert " ".join(cli("nodes").out.splitlines()[1].split()) == "meh 0.28 no 1 30m ago ml/mnist (Signal)"


def test_falls_back_to_own_namespace(failing_nodes: FakeApi, cli: Cli) -> None:
    failing_nodes.fail(
        "GET", "/apis/disttrain.dev/v1alpha1/disttrainjobs", 403, status_body(403, "Forbidden", "no", kind="x")
    )
    done = cli("nodes")
    assert done.code == 0 and "showing only namespace ml" in done.err
    assert done.out.splitlines()[1].split()[:2] == ["bad", "0.50"]


def test_no_failures(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job("mnist"))
    done = cli("nodes")
    assert (done.code, done.out, done.err) == (0, "", "no failures are recorded for any node\n")
