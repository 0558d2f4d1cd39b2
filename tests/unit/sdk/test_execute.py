"""Tests for running a command in a pod, over a real WebSocket to the fake API server."""

from __future__ import annotations

import threading
import time

import pytest

from disttrain.sdk import Client, errors, paths
from disttrain.sdk.execute import Execution
from support.api_objects import pod
from support.apiserver_errors import status_body
from support.fakes.api import FakeApi
from support.fakes.pod_exec import ExecScript

PATH = paths.execute("ml", "mnist-0")


@pytest.fixture(autouse=True)
def worker_pod(api: FakeApi) -> None:
    api.put("pods", pod("mnist", 0))


def start_command(client: Client, *command: str) -> Execution:
    return client._cluster.transport.execute(PATH, command, "trainer")


def test_arguments_and_output(api: FakeApi, client: Client) -> None:
    api.execs.answer = lambda name, command: ExecScript(out="one\ntwo\n", err="a warning\n", code=0)
    running = start_command(client, "python", "-m", "some thing", "--rank", "3")
    assert (running.line(5), running.line(5), running.line(5)) == ("one", "two", None)
    assert api.execs.seen == [("mnist-0", ["python", "-m", "some thing", "--rank", "3"])]
    assert ("GET", PATH) in [(method, path) for method, path, _ in api.requests]


def test_failed_command_has_no_line(api: FakeApi, client: Client) -> None:
    api.execs.answer = lambda *_: ExecScript(err="no\n", code=3)
    assert start_command(client, "false").line(5) is None


def test_output_arrives_before_exit(api: FakeApi, client: Client) -> None:
    go, ended = threading.Event(), list[float]()
    api.execs.answer = lambda *_: ExecScript(out="full\n", then=lambda: (go.wait(10), ended.append(time.monotonic())))
    running = start_command(client, "fill")
    assert running.line(5) == "full" and not ended
    go.set()
    assert running.line(5) is None and ended


def test_line_times_out(api: FakeApi, client: Client) -> None:
    api.execs.answer = lambda *_: ExecScript(then=lambda: time.sleep(10))
    with pytest.raises(errors.TimedOut):
        start_command(client, "sleep").line(0.05)


def test_dropped_connection_raises(api: FakeApi, client: Client) -> None:
    api.execs.answer = lambda *_: ExecScript(out="half", disconnect=True)
    running = start_command(client, "fill")
    with pytest.raises(errors.Unreachable):
        running.line(5)


def test_forbidden_raises_not_allowed(api: FakeApi, client: Client) -> None:
    message = 'pods "mnist-0" is forbidden: User "jane" cannot create resource "pods/exec"'
    api.fail("GET", "/exec$", 403, status_body(403, "Forbidden", message))
    with pytest.raises(errors.NotAllowed, match='cannot create resource "pods/exec"'):
        start_command(client, "python")


def test_missing_pod_raises_not_found(api: FakeApi, client: Client) -> None:
    api.remove("pods", "mnist-0")
    with pytest.raises(errors.NotFound):
        start_command(client, "python")


def test_stopped_server_raises_unreachable(api: FakeApi, client: Client) -> None:
    api.stop()
    with pytest.raises(errors.Unreachable, match="does not respond"):
        start_command(client, "python")
