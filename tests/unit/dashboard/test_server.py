"""Tests of the dashboard's server over real HTTP, with the files of a local run."""

from __future__ import annotations

import fcntl
import hashlib
import json
import socket
import stat
import threading
import webbrowser
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from http.client import HTTPConnection
from importlib import resources
from pathlib import Path
from queue import Queue
from typing import Any

import pytest

from dev.ports import allocate_ports
from disttrain.cli import dashboard as dashboard_command
from disttrain.dashboard.browser import open_in_browser
from disttrain.dashboard.local import LocalSource, get_run_id
from disttrain.dashboard.server import MAX_PENDING, Dashboard, DashboardServer
from disttrain.local.directory import OutputDirectory
from disttrain_operator.manifests.status import to_wire
from support.cli import run_cli
from support.snapshots import CommandJob, active, crashed, failed, later


@pytest.fixture
def run(tmp_path: Path) -> Iterator[OutputDirectory]:
    """A local run that is training again after two failures."""
    job = CommandJob()
    job.plan(0, active(0, step=1), active(1))
    for number in (1, 2):
        job.plan(100 * number, active(0, number, step=number), crashed(1, number, failed(f"error {number}", rank=1)))
        job.plan(100 * number + 10, active(0, number + 1, step=number + 1), active(1, number + 1))
    spec = {"command": ["python", "train.py"], "env": [{"name": "KEY", "value": "secret"}], "checkpoint": {"keep": 1}}
    status = to_wire(replace(job.status, recoveries=5))
    directory = OutputDirectory(tmp_path / "run")
    directory.write_state({"metadata": {"name": "train", "uid": "uid"}, "spec": spec, "status": status}, [], [])
    with closing(directory):
        yield directory


@pytest.fixture
def server(run: OutputDirectory) -> Iterator[DashboardServer]:
    dashboard = Dashboard({"local": LocalSource([run.path.parent])}, {}, lambda: later(400))
    with DashboardServer(dashboard, 0) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def request(server: DashboardServer, path: str, method: str = "GET", **headers: str) -> tuple[int, Any, bytes]:
    headers = {"Authorization": f"Bearer {server.dashboard.token}"} | {
        k.replace("_", "-"): v for k, v in headers.items()
    }
    with closing(HTTPConnection(*server.server_address)) as connection:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return response.status, response.headers, response.read()


def get(server: DashboardServer, view: str, run: OutputDirectory, query: str = "") -> Any:
    status, _, body = request(server, f"/api/local/{view}?id={get_run_id(run.path)}{query}")
    assert status == 200, body
    return json.loads(body)


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({}, 200),
        ({"Host": "localhost:9000", "Origin": "http://localhost:9000", "Sec_Fetch_Site": "same-origin"}, 200),
        ({"Authorization": ""}, 401),
        ({"Authorization": "Bearer wröng"}, 401),
        ({"Host": "attacker.example"}, 403),
        ({"Host": "localhost.attacker.example"}, 403),
        ({"Origin": "https://attacker.example"}, 403),
        ({"Origin": "http://127.0.0.1:1"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec_Fetch_Site": "same-site"}, 403),
    ],
)
def test_request_checks(server: DashboardServer, headers: dict[str, str], expected: int) -> None:
    status, response_headers, body = request(server, "/api/local/jobs", **headers)
    assert (status, b"train" in body.replace(b"disttrain", b"")) == (expected, expected == 200)
    assert "default-src 'none'" in response_headers["Content-Security-Policy"]
    assert "Access-Control-Allow-Origin" not in response_headers


def test_server_only_reads_and_only_on_loopback(server: DashboardServer) -> None:
    assert server.socket.getsockname()[0] == "127.0.0.1"
    assert {request(server, "/api/local/jobs", m)[0] for m in ("POST", "PUT", "DELETE", "OPTIONS")} == {501}


def test_requests_reach_no_other_files(server: DashboardServer, run: OutputDirectory) -> None:
    for path in (
        "/../server.py",
        "/%2e%2e/server.py",
        "/vendor/uplot/",
        f"/api/local/job?id={run.path}",
        "/api/x/jobs",
    ):
        assert request(server, path)[0] == 404
    assert get(server, "log", run, "&source=1&name=../../.disttrain/job.json")["text"] == ""
    assert "secret" not in json.dumps([get(server, "job", run), get(server, "jobs", run)])
    status, _, page = request(server, "/", Authorization="")
    assert status == 200
    assert server.dashboard.token.encode() not in page


def test_job_has_its_failures_and_timeline(server: DashboardServer, run: OutputDirectory) -> None:
    job = get(server, "job", run)
    assert [failure["cause"] for failure in job["failures"]] == ["error 1", "error 2"]
    assert (job["state"], job["omittedFailures"], job["goodput"]) == ("Running", 3, 0.95)
    assert [interval["end"] - interval["start"] for interval in job["timeline"]] == [100, 10, 90, 10, 190]


def test_run_without_processes_is_interrupted(server: DashboardServer, run: OutputDirectory) -> None:
    (run.path.parent / "damaged/.disttrain").mkdir(parents=True)
    (run.path.parent / "damaged/.disttrain/job.json").write_text("[1]")
    fcntl.flock(run.lock, fcntl.LOCK_UN)
    assert {job["state"] for job in get(server, "jobs", run)["jobs"]} == {"Interrupted", "Unreadable"}
    assert get(server, "job", run)["hasEnded"]


def test_log_is_the_cleaned_end_of_the_file(server: DashboardServer, run: OutputDirectory) -> None:
    logs = run.path / "logs/start-0002"
    logs.mkdir(parents=True)
    (logs / "rank-10.log").write_bytes(b"old\n" * 100_000 + b"2030-01-01T00:00:00.1Z 10%\r\x1b[32m100%\x1b[0m \xff\n")
    (logs / "rank-2.log").touch()
    log = get(server, "log", run, "&source=2&name=rank-10.log")
    assert log["names"] == ["rank-2.log", "rank-10.log"]
    assert log["text"] == "old\n" * 999 + "100% �"
    assert log["isCut"]


def test_token_is_not_on_the_browser_command_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    opened: Queue[str] = Queue()
    monkeypatch.setattr(webbrowser, "open", opened.put)
    monkeypatch.setenv("HOME", str(tmp_path))
    with open_in_browser("http://127.0.0.1:1/#/?token=abc"):
        (file,) = tmp_path.iterdir()
        assert opened.get(timeout=10) == file.as_uri()
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
        assert "token=abc" in file.read_text()
    assert not file.exists()


def test_command_refuses_bad_input(server: DashboardServer, capfd: pytest.CaptureFixture[str]) -> None:
    for arguments, message in (
        (["--local", "--port", str(server.server_address[1])], "cannot listen on port"),
        (["./missing"], "not the output directory"),
        (["--local", "-A"], "cannot be combined"),
    ):
        result = run_cli(["dashboard", *arguments], capfd)
        assert (result.code, message in result.err) == (2, True)


def test_vendored_files_are_unmodified() -> None:
    vendor = resources.files("disttrain.dashboard") / "static/vendor/uplot"
    for name in ("uPlot.iife.min.js", "uPlot.min.css"):
        assert hashlib.sha256((vendor / name).read_bytes()).hexdigest() in (vendor / "README.md").read_text()


def test_idle_connections_are_limited(server: DashboardServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server.RequestHandlerClass, "timeout", None)
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(server.server_address, 20)) for _ in range(MAX_PENDING)]
        assert request(server, "/")[0] == 200
        assert idle[0].recv(1) == b""
        monkeypatch.setattr("disttrain.dashboard.server.REQUEST_SECONDS", 0)
        assert idle[-1].recv(1) == b""


def test_default_port_stays_the_same_unless_it_is_in_use(server: DashboardServer, monkeypatch) -> None:
    monkeypatch.setattr(dashboard_command, "DEFAULT_PORT", port := allocate_ports(1)[0])
    with (
        dashboard_command._listen(server.dashboard, None) as first,
        dashboard_command._listen(server.dashboard, None) as second,
    ):
        assert first.server_address[1] == port != second.server_address[1]


def test_name_selects_the_latest_local_run(tmp_path, monkeypatch, capfd) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(DashboardServer, "serve_forever", lambda _: None)
    for time in ("100000", "110000"):
        (latest := tmp_path / f"disttrain-runs/train-20300101-{time}").joinpath(".disttrain").mkdir(parents=True)
    result = run_cli(["dashboard", "train", "--local", "--no-browser", "--port", "0"], capfd)
    assert f"/#/local/{get_run_id(latest)}?" in result.out
