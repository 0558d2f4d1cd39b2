"""Snapshots under a real memory limit."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Instrumentation
from support.harness.gloo_ranks import Ranks, StepGate
from support.harness.limits import temporary_cgroup
from support.scenarios.jobs import assert_succeeds, list_restores
from support.scenarios.memory_limits import GATE_STEP, GROWTH_STEP, MEBIBYTE

pytestmark = pytest.mark.torch


@contextmanager
def start_under_limit(folder: Path, mebibytes: int, *args: str, job_dir: Path | None = None) -> Iterator[Ranks]:
    with temporary_cgroup() as cgroup:
        cgroup.limit_memory(mebibytes * MEBIBYTE)
        entrypoint = "support.scenarios.memory_limits:build_under_limit"
        checkpoint = CheckpointConfig(every_steps=100 if job_dir else None, asynchronous=False)
        config = RunConfig(entrypoint=entrypoint, args=(f"--cgroup={cgroup.name}", *args), checkpoint=checkpoint)
        with Ranks(
            folder / f"logs-{mebibytes}", config, 2, job_dir=job_dir, supervised=True, snapshot_steps=1
        ) as ranks:
            yield ranks
        assert not cgroup.count_oom_kills()


def read_notes(ranks: Ranks) -> str:
    return " ".join(attached.message or "" for attached in ranks.reports.of(Instrumentation))


def run_under_limit(folder: Path, mebibytes: int, *args: str) -> str:
    with start_under_limit(folder, mebibytes, *args) as ranks:
        assert_succeeds(ranks)
    return read_notes(ranks)


def test_snapshots_that_do_not_fit_name_a_sufficient_limit(tmp_path: Path) -> None:
    notes = run_under_limit(tmp_path, 400)
    needed = re.search(r"they take 129Mi in the container of rank \d, which has 400Mi .*? need (\d+)Mi", notes)
    assert needed, notes
    notes = run_under_limit(tmp_path, int(needed[1]) + 20)
    needed = re.search(r"Two generations do not fit: they take 257Mi .*? need (\d+)Mi", notes)
    assert needed and "snapshots are off" not in notes, notes
    assert "would need" not in run_under_limit(tmp_path, int(needed[1]) + 20)


def test_earlier_peak_counts(tmp_path: Path) -> None:
    assert "would need" in run_under_limit(tmp_path, 1000, "--peak=420")


@pytest.mark.parametrize("storage", ["failing saves", "volume", "none"])
def test_last_snapshot_is_stored_and_freed_when_use_grows(tmp_path: Path, storage: str) -> None:
    first_growth, growth, gate = (StepGate(tmp_path, step) for step in (GROWTH_STEP - 1, GROWTH_STEP, GATE_STEP))
    job_dir = tmp_path / "job" if storage != "none" else None
    args = (f"--gate_dir={tmp_path}", f"--fails_saves={storage == 'failing saves'}".lower())
    with start_under_limit(tmp_path, 1000, *args, job_dir=job_dir) as ranks:
        with first_growth:
            assert ranks.snapshot_bytes > 256 * MEBIBYTE
        with growth:
            assert 128 * MEBIBYTE < ranks.snapshot_bytes < 130 * MEBIBYTE, "the second generation goes first"
        gate.wait_for_rank()
        assert ranks.snapshot_bytes < MEBIBYTE
        ranks.restart(incarnation=2)
        assert_succeeds(ranks)
    assert "snapshots are off" in read_notes(ranks)
    last_kept = GROWTH_STEP - 1  # The copy that finds the first shortage is discarded, and the next one does not fit.
    expected = {"failing saves": (last_kept, "volume"), "volume": (GROWTH_STEP + 1, "volume"), "none": (0, "none")}
    assert list_restores(ranks)[-1] == expected[storage]
