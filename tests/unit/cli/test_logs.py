"""Tests for `logs`."""

from __future__ import annotations

import io
import threading

import pytest
from rich.console import Console

from disttrain.cli import logs
from disttrain.sdk import LogLine
from support.api_objects import condition, job, pod
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi, until


@pytest.fixture
def two_ranks(api: FakeApi) -> FakeApi:
    api.put(JOBS, job(workers=2, checkpoint={"volume": {"claimName": "disk"}}))
    for index in range(2):
        api.put("pods", pod("mnist", index))
        api.print(f"mnist-{index}", "agent is up", f"[rank {index}] hello", f"[rank {index}] loss 0.{index}")
    return api


def test_lines_are_prefixed_with_rank_or_pod(two_ranks: FakeApi, cli: Cli) -> None:
    assert cli("logs", "mnist").out.splitlines() == [
        "[mnist-0] agent is up",
        "[rank 0] hello",
        "[rank 0] loss 0.0",
        "[mnist-1] agent is up",
        "[rank 1] hello",
        "[rank 1] loss 0.1",
    ]


def test_rank_filter(two_ranks: FakeApi, cli: Cli) -> None:
    assert cli("logs", "mnist", "--rank", "1").out == "[rank 1] hello\n[rank 1] loss 0.1\n"
    done = cli("logs", "mnist", "--rank", "one")
    assert (done.code, done.err) == (
        2,
        "error: 'one' is not a rank or a range of ranks\n  → for example: --rank 0,3-5\n",
    )


def test_long_lines_are_not_wrapped(two_ranks: FakeApi, cli: Cli) -> None:
    two_ranks.print("mnist-0", "[rank 0] " + "x" * 5000)
    assert "x" * 5000 in cli("logs", "mnist").out


def test_brackets_are_not_markup(two_ranks: FakeApi, cli: Cli) -> None:
    two_ranks.print("mnist-0", "[rank 0] [bold]tensor([1, 2])[/bold] :smile:")
    assert "[bold]tensor([1, 2])[/bold] :smile:" in cli("logs", "mnist").out


def test_status_is_escaped_but_logs_are_not(two_ranks: FakeApi, cli: Cli) -> None:
    two_ranks.print("mnist-0", "[rank 0] \x1b[32mgreen\x1b[0m")
    assert "\x1b[32mgreen\x1b[0m" in cli("logs", "mnist").out, "colors pass through, as in kubectl logs"
    last = {"rank": 0, "pod": "mnist-0", "incarnation": 1, "class": "CodeError", "traceback": "\x1b[2JValueError"}
    two_ranks.status("mnist", recovery={"count": 1, "last": last})
    assert "^[[2JValueError" in cli("logs", "mnist", "--errors").out


def test_follow_ends_with_job(two_ranks: FakeApi, cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("disttrain.sdk.logs.DRAIN_SECONDS", 2.0)

    def finish_job() -> None:
        until(lambda: any(path.endswith("/log") for _, path, _ in list(two_ranks.requests)))
        two_ranks.print("mnist-0", "[rank 0] later")
        two_ranks.status("mnist", conditions=[condition("Succeeded", "True")])

    threading.Thread(target=finish_job, daemon=True).start()
    done = cli("logs", "mnist", "-f")
    assert done.code == 0
    assert "[rank 0] later" in done.out


def test_errors_start_with_first_failed_rank(two_ranks: FakeApi, cli: Cli) -> None:
    two_ranks.print("mnist-0", "[rank 0] RuntimeError: connection reset by peer")
    two_ranks.print(
        "mnist-1", "[rank 1] Traceback (most recent call last):", "[rank 1]   File x", "[rank 1] ValueError: bad sample"
    )
    last = {
        "rank": 1,
        "pod": "mnist-1",
        "class": "CodeError",
        "incarnation": 1,
        "traceback": "Traceback (most recent call last):\nValueError: bad sample",
    }
    two_ranks.status("mnist", recovery={"count": 1, "last": last})
    output = cli("logs", "mnist", "--errors").out
    assert output.startswith("── last failure in the job's status: rank 1 in mnist-1: CodeError")
    assert output.index("── rank 1 in mnist-1") < output.index("── rank 0 in mnist-0")
    assert "hello" not in output


def test_no_errors(two_ranks: FakeApi, cli: Cli) -> None:
    done = cli("logs", "mnist", "--errors")
    assert (done.code, done.out, done.err) == (0, "", "no errors in the logs of mnist\n")


def test_previous_points_to_volume(two_ranks: FakeApi, cli: Cli) -> None:
    done = cli("logs", "mnist", "--previous")
    assert "── mnist-0: no log: previous terminated container" in done.out
    assert "were stored: disttrain logs mnist -n ml --all" in done.err


def test_follow_excludes_errors(cli: Cli) -> None:
    assert cli("logs", "mnist", "-f", "--errors").code == 2


def test_each_rank_has_a_color() -> None:
    console = Console(file=io.StringIO(), force_terminal=True, color_system="standard", highlight=False, markup=False)
    logs.show([LogLine("p", rank, "t", "x") for rank in (0, 1, 0)], console)
    assert isinstance(console.file, io.StringIO)
    first, second, third = console.file.getvalue().splitlines()
    assert first == third
    assert first.split("[rank")[0] != second.split("[rank")[0]
