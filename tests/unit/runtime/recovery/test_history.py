"""Tests that a repeated step is compared with its first attempt."""

from __future__ import annotations

import os

import pytest

pytest.importorskip("torch")

from disttrain_runtime.checkpoint.memory_file import RankFile
from disttrain_runtime.recovery.history import StepHistory
from disttrain_runtime.system.syscalls import memfd_create

pytestmark = pytest.mark.torch


def test_next_process_names_what_differs_once() -> None:
    first = StepHistory({})
    first.add(3, "the batch", lambda: "a")
    first.add(3, "the rate", lambda: 0.1)
    fd = memfd_create("test")
    RankFile(history=first.export()).write(fd)
    second = StepHistory(RankFile.read(fd).history)
    os.close(fd)
    for expected in (["the rate in step 3"], []):
        second.add(3, "the batch", lambda: "a")
        second.add(3, "the rate", lambda: 0.2)
        second.add(4, "the batch", lambda: "b")
        assert second.compare() == expected


def test_difference_ends_the_comparison_with_that_attempt() -> None:
    history = StepHistory({3: {"the batch": "a"}, 4: {"the batch": "b"}})
    history.add(3, "the batch", lambda: "c")
    history.add(4, "the batch", lambda: "d")
    assert history.compare() == ["the batch in step 3"]


def test_value_is_read_only_for_the_comparison() -> None:
    history = StepHistory({1: {"the batch": "7"}})
    results: list[int] = []
    history.add(1, "the batch", results.pop)
    results.append(7)
    assert history.compare() == history.compare() == []


def test_old_steps_are_dropped() -> None:
    history = StepHistory({})
    for step in range(1, 1001):
        history.add(step, "the batch", int)
    assert list(history.export()) == list(range(745, 1001))
