"""Recovery times derived from the step log."""

from __future__ import annotations

from pathlib import Path

from benchmarks.recovery.step_log import (
    Recovery,
    StepLog,
    StepLogWriter,
    StepRecord,
    complete_steps,
    find_recovery,
)

SECOND = 10**9
EPOCH = 2


def step(number: int, at: float, ranks: dict[int, int], *, world_size: int | None = None) -> list[StepRecord]:
    """Return the records of one step. `ranks` maps each rank to its PID, and each rank uses one sample."""
    size = world_size or 3
    first = (number - 1) % EPOCH * 3
    return [
        StepRecord(number, rank, size, pid, int((at + 0.001 * i) * SECOND), "-", (first + rank,))
        for i, (rank, pid) in enumerate(ranks.items())
    ]


OLD = {0: 10, 1: 11, 2: 12}
ALL_NEW = {0: 20, 1: 21, 2: 22}
ONE_NEW = {0: 10, 1: 21, 2: 12}


def timeline(result: Recovery | None) -> tuple[float, float, float, int]:
    assert result is not None
    return result.again_at, result.new_at, result.full_at, result.recomputed


def test_restart_from_checkpoint_recovers_at_first_new_step() -> None:
    records = step(5, 1.0, OLD) + step(6, 2.0, OLD) + step(5, 5.0, ALL_NEW) + step(6, 6.0, ALL_NEW)
    assert find_recovery(records, 3 * SECOND, 1) is None, "step 6 was finished before"
    result = find_recovery(records + step(7, 7.0, ALL_NEW), 3 * SECOND, 1)
    assert timeline(result) == (2.002, 4.002, 4.002, 2)


def test_finishing_the_current_step_is_not_a_recovery() -> None:
    records = step(5, 1.0, OLD) + step(6, 2.0, {0: 10, 2: 12})
    assert find_recovery(records, int(1.5 * SECOND), 1) is None
    result = find_recovery(records + step(7, 3.0, ONE_NEW), int(1.5 * SECOND), 1)
    assert timeline(result) == (1.502, 1.502, 1.502, 0)


def test_step_finished_before_the_fault_is_not_new() -> None:
    records = step(5, 1.0, OLD) + step(6, 2.0, {0: 10}) + step(6, 4.0, ONE_NEW)
    result = find_recovery(records + step(7, 5.0, ONE_NEW), 3 * SECOND, 1)
    assert result is not None and (result.before, result.again_step, result.new_at) == (6, 6, 2.002)


def test_smaller_group_is_new_but_not_full() -> None:
    records = step(5, 1.0, OLD) + step(6, 3.0, {0: 10, 2: 12}, world_size=2) + step(7, 6.0, ONE_NEW)
    assert timeline(find_recovery(records, 2 * SECOND, 1)) == (1.001, 1.001, 4.002, 0)


def test_step_completes_with_its_last_rank() -> None:
    assert complete_steps(step(1, 1.0, OLD) + step(2, 2.0, {0: 10, 1: 11})) == [(int(1.002 * SECOND), 1, 3)]


def test_reader_handles_partial_lines(tmp_path: Path) -> None:
    file = tmp_path / "marks"
    records = StepLog(file)
    assert records.refresh().latest_step == 0
    StepLogWriter(str(file)).write(7, 1, 3, "", [4, 5])
    line = file.read_bytes()
    file.write_bytes(line[:5])
    assert not records.refresh().records
    file.write_bytes(line)
    record = records.refresh().records[0]
    assert (record.step, record.rank, record.world_size, record.digest, record.samples) == (7, 1, 3, "-", (4, 5))
    assert records.pid(1) == record.pid
