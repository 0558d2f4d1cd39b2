"""Tests for exit code descriptions, object names and paths."""

from __future__ import annotations

import pytest

from disttrain_contract import exits, names, paths


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (1, "exit code 1"),
        (exits.from_signal(9), "exit code 137 (SIGKILL)"),
        (exits.from_signal(64), "exit code 192 (SIGRTMAX)"),
        (exits.from_signal(33), "exit code 161 (signal 33)"),
        (exits.ExitCode.USER_ERROR, "exit code 64 (the job cannot run as written)"),
        (exits.ExitCode.STORAGE_ERROR, "exit code 74 (the checkpoint volume cannot be used)"),
    ],
)
def test_describe_exit_code(code: int, expected: str) -> None:
    assert exits.describe(code) == expected


def test_longest_job_name_fits_host_name() -> None:
    job = "j" * names.MAX_JOB_NAME
    assert len(names.pod_name(job, 999_999_999)) <= 63
    assert len(names.claim_name(job)) <= 253


def test_step_directories_sort_by_step() -> None:
    steps = [10, 9, 100_000, 1]
    assert sorted(map(paths.step_dir_name, steps)) == [paths.step_dir_name(s) for s in sorted(steps)]


def test_log_file_path() -> None:
    path = paths.log_file(paths.job_dir(paths.CHECKPOINT_MOUNT, "mnist"), incarnation=3, rank=11)
    assert str(path) == "/checkpoints/mnist/logs/start-0003/rank-11.log"
