"""Tests for reading and following logs across disconnects, restarts and pod replacements."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain.sdk import BadInput, Client, LogLine, log_lines, logs
from support.api_objects import condition, job, pod
from support.fakes.api import JOBS, FakeApi, Log, until

Follow = Callable[..., threading.Thread]


def texts(lines: list[LogLine]) -> list[tuple[int | None, str]]:
    return [(line.rank, line.text) for line in lines]


@pytest.fixture
def running(api: FakeApi, client: Client) -> FakeApi:
    client.submit(job(workers=2, processesPerWorker=2))
    for index in range(2):
        api.put("pods", pod("mnist", index, uid=f"first-{index}"))
    return api


def test_parse_extracts_rank() -> None:
    assert log_lines.parse("p", b"2030-01-01T00:00:00.5Z [rank 12] loss 0.1") == LogLine(
        "p", 12, "2030-01-01T00:00:00.5Z", "loss 0.1"
    )
    assert log_lines.parse("p", b"2030-01-01T00:00:00.5Z agent: connected").rank is None
    assert log_lines.parse("p", b"2030-01-01T00:00:00.5Z [rank 3]").text == ""
    assert log_lines.parse("p", b"2030-01-01T00:00:00.5Z [rank 3] \xff").text == "\ufffd"


@given(st.sets(st.integers(0, 300), min_size=1))
def test_parse_ranks(ranks: set[int]) -> None:
    assert log_lines.parse_ranks(",".join(map(str, ranks))) == ranks
    low, high = min(ranks), max(ranks)
    assert log_lines.parse_ranks(f"{low}-{high}") == set(range(low, high + 1))


@pytest.mark.parametrize("text", ["", "a", "3-1", "1-", "-1", "1;2", "99999999"])
def test_parse_ranks_rejects_invalid_text(text: str) -> None:
    with pytest.raises(BadInput, match="is not a rank"):
        log_lines.parse_ranks(text)


def test_lines_are_merged_by_time(running: FakeApi, client: Client) -> None:
    running.print("mnist-0", "[rank 0] one")
    running.print("mnist-1", "[rank 2] two")
    running.print("mnist-0", "[rank 1] three")
    assert texts(list(client._cluster.read_logs("mnist"))) == [(0, "one"), (2, "two"), (1, "three")]


def test_rank_filter_reads_all_pods_after_members_change(running: FakeApi, client: Client) -> None:
    running.status("mnist", members=[1, 0])
    running.print("mnist-0", "[rank 0] a")
    running.print("mnist-1", "[rank 0] b")
    assert texts(list(client._cluster.read_logs("mnist", ranks=frozenset({0})))) == [(0, "a"), (0, "b")]


def test_rank_filter_reads_only_matching_pods(running: FakeApi, client: Client) -> None:
    running.print("mnist-0", "agent speaks", "[rank 0] a", "[rank 1] b")
    running.print("mnist-1", "[rank 2] c", "[rank 3] d")
    assert texts(list(client._cluster.read_logs("mnist", ranks=frozenset({1})))) == [(1, "b")]
    assert not any("/mnist-1/log" in path for _, path, _ in running.requests)


def test_torchrun_ranks_share_output(api: FakeApi, client: Client) -> None:
    client.submit(job(workers=2, processesPerWorker=2, command=["torchrun", "train.py"], instrumentation="None"))
    for index in range(2):
        api.put("pods", pod("mnist", index))
    api.print("mnist-0", "[rank 0] a")
    api.print("mnist-1", "[rank 2] b")
    assert texts(list(client._cluster.read_logs("mnist", ranks=frozenset({3})))) == [(2, "b")]


def test_tail(running: FakeApi, client: Client) -> None:
    running.print("mnist-0", *(f"[rank 0] {n}" for n in range(9)))
    assert texts(list(client._cluster.read_logs("mnist", tail=2, ranks=frozenset({0})))) == [(0, "7"), (0, "8")]


def test_unstarted_pod_is_skipped(running: FakeApi, client: Client) -> None:
    running.put("pods", pod("mnist", 1, uid="first-1", phase="ContainerCreating"))
    running.print("mnist-0", "[rank 0] a")
    assert texts(list(client._cluster.read_logs("mnist"))) == [(0, "a")]


def test_missing_previous_container_yields_note(running: FakeApi, client: Client) -> None:
    found = list(client._cluster.read_logs("mnist", previous=True))
    assert [line.note for line in found] == [True, True]
    assert "previous terminated container" in found[0].text


@pytest.fixture
def follow(running: FakeApi, client: Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[Follow]:
    """Return a function that follows the logs in a thread, appending each line to a list, until the test ends."""
    threads: list[threading.Thread] = []

    def start(into: list[LogLine], **options: Any) -> threading.Thread:
        def run() -> None:
            for line in client._cluster.read_logs("mnist", follow=True, **options):
                into.append(line)

        threads.append(threading.Thread(target=run, daemon=True))
        threads[-1].start()
        return threads[-1]

    yield start
    monkeypatch.setattr(logs, "DRAIN_SECONDS", 0.0)
    running.remove(JOBS, "mnist")
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()


def test_reconnect_yields_each_line_once(running: FakeApi, follow: Follow, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "RECONNECT_SECONDS", 0.05)
    seen: list[LogLine] = []
    follow(seen)
    for n in range(6):
        running.print("mnist-0", f"[rank 0] {n}")
        running.print("mnist-1", f"[rank 2] {n}")
        until(lambda n=n: len(seen) == 2 * n + 2)
        running.disconnect()
    assert [line.text for line in seen if line.rank == 0] == [str(n) for n in range(6)]
    assert [line.text for line in seen if line.rank == 2] == [str(n) for n in range(6)]


def test_reconnect_uses_since_time(running: FakeApi, follow: Follow) -> None:
    seen: list[LogLine] = []
    follow(seen)
    running.print("mnist-0", "[rank 0] a")
    until(lambda: seen)
    running.disconnect()
    running.print("mnist-0", "[rank 0] b")
    until(lambda: len(seen) == 2)
    asked = [query.get("sinceTime") for _, path, query in running.requests if path.endswith("mnist-0/log")]
    assert asked[0] is None and asked[-1] == seen[0].time


def test_pod_update_does_not_reopen_stream(running: FakeApi, follow: Follow) -> None:
    seen: list[LogLine] = []
    follow(seen)
    running.print("mnist-0", "[rank 0] a")
    until(lambda: seen)
    running.put("pods", pod("mnist", 0, uid="first-0", podIP="10.0.0.1"))
    running.print("mnist-0", "[rank 0] b")
    running.put("pods", pod("mnist", 1, uid="second-1"))  # Arrives after the first change, on the same watch.
    until(lambda: any(line.note for line in seen) and any(line.text == "b" for line in seen))
    assert texts([line for line in seen if not line.note]) == [(0, "a"), (0, "b")]
    assert [line.pod for line in seen if line.note] == ["mnist-1"]


def test_follow_continues_in_replacement_pod(running: FakeApi, follow: Follow) -> None:
    seen: list[LogLine] = []
    follow(seen)
    running.print("mnist-1", "[rank 2] before")
    until(lambda: seen)
    running.end_log("mnist-1")
    running.remove("pods", "mnist-1")
    running.logs["mnist-1"] = Log()
    running.put("pods", pod("mnist", 1, uid="second-1", node="node-2"))
    running.print("mnist-1", "[rank 2] after", at="2030-01-01T00:00:09.{n:09d}Z")
    until(lambda: len(seen) == 3)
    assert [line.text for line in seen] == [
        "before",
        "replaced by a new pod on node-2",
        "after",
    ]


def test_stream_is_reopened_while_container_runs(running: FakeApi, follow: Follow) -> None:
    """When the API server loses the kubelet, for example during an upgrade, it ends the response normally."""
    seen: list[LogLine] = []
    follow(seen)
    running.print("mnist-0", "[rank 0] before")
    until(lambda: seen)
    running.end_log("mnist-0")
    until(lambda: sum(path.endswith("/mnist-0/log") for _, path, _ in running.requests) >= 2)
    running.logs["mnist-0"].ended = False
    running.print("mnist-0", "[rank 0] after")
    until(lambda: len(seen) == 2)
    assert texts(seen) == [(0, "before"), (0, "after")]


def test_tail_does_not_apply_to_replacement_pod(running: FakeApi, follow: Follow) -> None:
    running.print("mnist-0", *(f"[rank 0] old {n}" for n in range(5)))
    running.print("mnist-1", *(f"[rank 2] old {n}" for n in range(5)))
    seen: list[LogLine] = []
    follow(seen, tail=1)
    until(lambda: len(seen) == 2)
    running.end_log("mnist-1")
    running.remove("pods", "mnist-1")
    running.logs["mnist-1"] = Log()
    running.print("mnist-1", *(f"[rank 2] new {n}" for n in range(5)), at="2030-01-01T00:00:09.{n:09d}Z")
    running.put("pods", pod("mnist", 1, uid="second-1"))
    until(lambda: len(seen) == 8)
    assert [line.text for line in seen if not line.note] == ["old 4", "old 4", *(f"new {n}" for n in range(5))]


def test_follow_tracks_rank_after_shrink(running: FakeApi, follow: Follow) -> None:
    running.print("mnist-0", "[rank 0] before")
    seen: list[LogLine] = []
    follow(seen, ranks=frozenset({0}))
    until(lambda: seen)
    running.status("mnist", members=[1])
    running.print("mnist-1", "[rank 2] of before", "[rank 0] after")
    until(lambda: len(seen) == 2)
    assert texts(seen) == [(0, "before"), (0, "after")]


def test_kubelet_error_is_noted_once(running: FakeApi, follow: Follow) -> None:
    """Without inotify, the kubelet appends this error to every response."""
    seen: list[LogLine] = []
    follow(seen)
    running.print("mnist-0", "[rank 0] before")
    running.print("mnist-0", "to create fsnotify watcher: too many open files", at="failed")
    until(lambda: len(seen) == 2)
    running.disconnect()
    running.print("mnist-0", "[rank 0] after")
    until(lambda: len(seen) == 3)
    assert [line.text for line in seen] == [
        "before", "failed to create fsnotify watcher: too many open files", "after",
    ]  # fmt: skip
    assert [line.note for line in seen] == [False, True, False]


def test_slow_reader_gets_all_lines(running: FakeApi, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """With `disttrain logs -f | less`, the pipe stays full while the user reads the first page."""
    monkeypatch.setattr(logs, "DRAIN_SECONDS", 1.0)
    running.status("mnist", conditions=[condition("Failed", "True")])
    running.print("mnist-0", *(f"[rank 0] {n}" for n in range(4)))
    seen = []
    for line in client._cluster.read_logs("mnist", follow=True):
        seen.append(line.text)
        if len(seen) == 1:
            time.sleep(1.5)
    assert seen == ["0", "1", "2", "3"]


def test_unrelated_shrink_opens_no_streams(running: FakeApi, follow: Follow, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "DRAIN_SECONDS", 1.0)
    monkeypatch.setattr(logs, "MAX_STREAMS", 1)
    seen: list[LogLine] = []
    thread = follow(seen, ranks=frozenset({0}))
    running.print("mnist-0", "[rank 0] before")
    until(lambda: seen)
    running.status("mnist", members=[0])
    running.status("mnist", conditions=[condition("Succeeded", "True")])
    running.print("mnist-0", "[rank 0] bye")
    thread.join(10)
    assert texts(seen) == [(0, "before"), (0, "bye")]


def test_follow_drains_output_after_job_finishes(
    running: FakeApi, follow: Follow, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logs, "DRAIN_SECONDS", 2.0)
    seen: list[LogLine] = []
    thread = follow(seen)
    running.print("mnist-0", "[rank 0] a")
    until(lambda: seen)
    running.status("mnist", conditions=[condition("Succeeded", "True")])
    running.print("mnist-0", "[rank 0] bye")
    thread.join(10)
    assert not thread.is_alive()
    assert [line.text for line in seen] == ["a", "bye"]


def test_follow_finished_job(running: FakeApi, client: Client) -> None:
    running.status("mnist", conditions=[condition("Failed", "True")])
    for index in range(2):
        running.put("pods", pod("mnist", index, uid=f"first-{index}", phase="Failed"))
        running.print(f"mnist-{index}", f"[rank {2 * index}] end")
        running.end_log(f"mnist-{index}")
    assert sorted(line.text for line in client._cluster.read_logs("mnist", follow=True)) == ["end", "end"]


def test_stream_limit(running: FakeApi, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "MAX_STREAMS", 1)
    with pytest.raises(BadInput, match="at most 1 can be followed at once") as refused:
        list(client._cluster.read_logs("mnist", follow=True))
    assert "--rank" in refused.value.hint


def lines(*entries: tuple[int, str]) -> list[LogLine]:
    return [LogLine("p", rank, f"t{n:03d}", text) for n, (rank, text) in enumerate(entries)]


def test_find_errors_groups_by_rank() -> None:
    found = log_lines.find_errors(
        lines(
            (1, "loss 0.2"),
            (1, "Traceback (most recent call last):"),
            (0, "RuntimeError: connection closed by peer"),
            (1, '  File "train.py", line 3, in <module>'),
            (1, "    1 / 0"),
            (1, "ZeroDivisionError: division by zero"),
            (1, "shutting down"),
        )
    )
    assert [(t.rank, t.lines[-1]) for t in found] == [
        (1, "ZeroDivisionError: division by zero"),
        (0, "RuntimeError: connection closed by peer"),
    ]
    assert len(found[0].lines) == 4


def test_find_errors_puts_given_rank_first() -> None:
    found = log_lines.find_errors(lines((0, "ValueError: a"), (2, "ValueError: b")), first=2)
    assert [t.rank for t in found] == [2, 0]


def test_find_errors_keeps_chained_traceback() -> None:
    entries = [
        "Traceback (most recent call last):", "  File x", "KeyError: 'a'", "",
        "During handling of the above exception, another exception occurred:", "",
        "Traceback (most recent call last):", "  File y", "TypeError: b", "goodbye",
    ]  # fmt: skip
    (found,) = log_lines.find_errors(lines(*((0, text) for text in entries)))
    assert found.lines[0] == "Traceback (most recent call last):"
    assert found.lines[-1] == "TypeError: b"
    assert "goodbye" not in found.lines


def test_job_without_pods_has_no_lines(api: FakeApi, client: Client) -> None:
    client.submit(job())
    assert list(client._cluster.read_logs("mnist")) == []
    assert (JOBS, "ml", "mnist") in api.objects
