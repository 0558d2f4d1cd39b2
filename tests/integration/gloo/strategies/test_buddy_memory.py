"""Buddy copies under a real memory limit, and beside the checkpoint writer."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

pytest.importorskip("torch")

from dataclasses import replace

from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import StepGate, wait_for_writer
from support.harness.limits import temporary_cgroup
from support.scenarios import jobs
from support.scenarios.memory_limits import MEBIBYTE, copy_under_limit

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def run_under_limit(mebibytes: int, **options: int) -> tuple[str, str, int]:
    with temporary_cgroup() as cgroup:
        cgroup.limit_memory(mebibytes * MEBIBYTE)
        first, second = run_on_ranks(2, copy_under_limit, cgroup, options)
    assert first[:2] == second[:2]
    return first


def test_copies_that_do_not_fit_name_a_sufficient_limit() -> None:
    """The copies of one rank would fit, and those of both would get a rank killed."""
    obstacle, _, _ = run_under_limit(350)
    needed = re.search(r"take 257Mi in the container of rank \d, which has 350Mi .* need (\d+)Mi", obstacle)
    assert needed, obstacle
    assert run_under_limit(int(needed[1]) + 10)[:2] == ("", "")


@pytest.mark.more
def test_earlier_peak_counts() -> None:
    assert "would need" in run_under_limit(700, peak=200)[0]


@pytest.mark.more
def test_copies_are_freed_when_use_grows() -> None:
    before, after, used = run_under_limit(700, growth=160)
    assert not before and "would need" in after
    assert used < 400 * MEBIBYTE


@pytest.mark.more
def test_replica_keeps_no_shard_that_does_not_fit() -> None:
    assert "take 129Mi" in run_under_limit(230, shards=1)[0]


@pytest.mark.more
def test_slow_writer_saves_its_own_step(tmp_path: Path) -> None:
    """A copy is due after step 6, while rank 1's writer has not read that of step 5."""
    config = jobs.with_parallelism(jobs.BUDDY_JOB, shard="full")
    jobs.run_job(tmp_path, "baseline", replace(config, buddy_every_steps=0), 2)
    config = replace(config, checkpoint=replace(config.checkpoint, asynchronous=True))
    ranks, gate = jobs.start_paused(tmp_path, config, 2, 3, 7)
    with ranks:
        writer = wait_for_writer(ranks.processes[1].pid)
        os.kill(writer, signal.SIGSTOP)
        gate.open()
        with StepGate(tmp_path, 7):
            os.kill(writer, signal.SIGCONT)
        jobs.assert_succeeds(ranks)
    jobs.assert_bitwise_equal(tmp_path, 5)
    jobs.assert_bitwise_equal(tmp_path)
