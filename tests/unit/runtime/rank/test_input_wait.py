"""Tests when a rank reports that it waits for its data, and which line it names."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

from disttrain_contract.input_wait import InputWait
from disttrain_contract.inspection import Frame
from disttrain_runtime.agent.reporting.reports import RankReports
from disttrain_runtime.rank import input_wait
from disttrain_runtime.rank.input_wait import InputMonitor, find_slow_frame
from disttrain_runtime.system.cpus import count_usable_cpus

LIB = "/opt/conda/lib/python3.11"


def run_steps(steps: Iterable[tuple[float, float]], measured_every: int = 1) -> list[tuple[float, InputWait]]:
    """Return the reports with their times, for steps that are given as the seconds of their data and of the rest."""
    monitor, now, reports = InputMonitor(lambda: None), -1e6, []
    monitor.report = lambda wait: reports.append((now + 1e6, wait))
    monitor.end_step(now)
    for index, (data, rest) in enumerate(steps):
        now += data + rest
        if index % measured_every == 0:
            monitor.add_step(data, data + rest)
        monitor.end_step(now)
    return reports


@pytest.mark.parametrize(
    ("steps", "share", "latest"),
    [
        ([(0.194, 0.006)] * 200, 0.97, 23),
        ([(0.04, 0.06)] * 2000, 0.4, 52),
        (([(0.0, 0.5)] * 7 + [(6.0, 0.5)]) * 20, 0.6, 42),
        ([(20.0, 10.0)] * 20, 0.67, 240),
    ],
    ids=["slow", "just above", "bursts", "long steps"],
)
def test_long_wait_is_reported_once(steps, share, latest) -> None:
    ((at, wait),) = run_steps(steps)
    assert wait.share == pytest.approx(share, abs=0.03) and 20 <= at <= latest


def test_short_steps_count_although_few_are_measured() -> None:
    ((at, _),) = run_steps([(0.001, 0.001)] * 25_000, measured_every=20)
    assert 40 <= at <= 43


@pytest.mark.parametrize(
    "steps",
    [
        [(0.03, 0.07)] * 5000,
        [(0.01, 0.09)] * 100 + [(300.0, 0.1)] + [(0.01, 0.09)] * 1000,
        [(0.9, 0.1)] * 15 + [(0.0, 0.1)] * 1000,
        [(0.0, 0.0)] * 100,
    ],
    ids=["just below", "one stall", "cold cache", "no time"],
)
def test_short_wait_is_not_reported(steps) -> None:
    assert run_steps(steps) == []


def test_report_is_withdrawn_only_well_below_the_limit() -> None:
    near = [(0.4, 0.6)] * 100 + [(0.31, 0.69)] * 200
    assert len(run_steps(near)) == 1
    assert run_steps(near + [(0.0, 1.0)] * 60)[-1][1].share == 0


def test_healthy_rank_is_not_sampled(monkeypatch) -> None:
    monkeypatch.setattr(InputMonitor, "_start_sampler", lambda _: pytest.fail("a thread was started"))
    assert run_steps([(0.01, 0.09)] * 2000) == []


def test_line_of_the_wait_is_named(monkeypatch) -> None:
    monkeypatch.setattr(input_wait, "SAMPLE_SECONDS", 0.001)
    gate, reports = threading.Lock(), []

    def read_file() -> None:
        gate.acquire()

    with gate:
        loader = threading.Thread(target=read_file)
        loader.start()
        monitor = InputMonitor(lambda: loader.ident)
        monitor.report = reports.append
        now = time.monotonic() - 50
        while not (reports and reports[-1].lines and reports[-1].lines[0].share > 0.5):
            monitor.add_step(0.9, 1.0)
            monitor.end_step(now := now + 1)
            time.sleep(0.001)
    monitor._sample_until = 0
    line = read_file.__code__.co_firstlineno + 1
    assert reports[-1].lines[0].location == f"test_input_wait.py:{line} in read_file"


def test_dataset_of_a_library_is_named_instead_of_the_loop() -> None:
    decoder = Frame(f"{LIB}/site-packages/PIL/ImageFile.py", 300, "load")
    own = Frame("/work/data.py", 7, "__getitem__")
    outer = [
        Frame(f"{LIB}/site-packages/torch/utils/data/dataloader.py", 700, "__next__"),
        Frame("/disttrain/lib/disttrain_runtime/torch_compat/waits.py", 80, "__next__"),
        Frame("/work/train.py", 30, "<module>"),
    ]
    inner = [Frame(f"{LIB}/gzip.py", 1, "read"), decoder]
    assert find_slow_frame([*inner, own, *outer]) == own
    assert find_slow_frame([*inner, *outer]) == decoder


def test_agent_reports_the_fraction_of_its_ranks() -> None:
    reports = RankReports()
    for local_rank, share in enumerate([0.0, 0.5, 0.9, 0.6]):
        reports = reports.with_message(local_rank, InputWait(rank=4 + local_rank, share=share))
    assert reports.input_wait == InputWait(rank=5, share=0.5, pod_fraction=0.75)
    assert RankReports().with_message(0, InputWait(rank=0, share=0.0)).input_wait is None


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"cpu.max": "150000 100000\n"}, 1.5),
        ({"cpu.max": "max 100000\n"}, 8),
        ({"cpu/cpu.cfs_quota_us": "50000\n", "cpu/cpu.cfs_period_us": "100000\n"}, 0.5),
        ({"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, 8),
    ],
)
def test_cpu_limit(tmp_path: Path, monkeypatch, files, expected) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(8)))
    (tmp_path / "cpu").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert count_usable_cpus(tmp_path) == expected
