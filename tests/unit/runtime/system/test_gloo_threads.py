"""Tests that only threads started inside `batch_scheduled_threads` use SCHED_BATCH."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from disttrain_runtime.system.gloo_threads import batch_scheduled_threads

pytestmark = pytest.mark.skipif(os.sched_getscheduler(0) != os.SCHED_OTHER, reason="requires the default policy")


def policy_of_a_new_thread() -> int:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(os.sched_getscheduler, 0).result()


def test_policy_is_inherited_and_restored_after_error() -> None:
    with pytest.raises(TimeoutError), batch_scheduled_threads():
        assert policy_of_a_new_thread() == os.SCHED_BATCH
        raise TimeoutError
    assert policy_of_a_new_thread() == os.SCHED_OTHER


def test_custom_policy_is_kept() -> None:
    def idle() -> tuple[int, int]:
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        with batch_scheduled_threads():
            inside = os.sched_getscheduler(0)
        return inside, os.sched_getscheduler(0)

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(idle).result() == (os.SCHED_IDLE, os.SCHED_IDLE)


def test_refusal_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError

    monkeypatch.setattr(os, "sched_setscheduler", refuse)
    with batch_scheduled_threads():
        assert policy_of_a_new_thread() == os.SCHED_OTHER
