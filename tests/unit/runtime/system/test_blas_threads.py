"""Tests the OpenBLAS thread count that is derived from a rank's environment."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from disttrain_runtime.system.blas_threads import resolve_thread_count


@pytest.mark.parametrize(
    ("environment", "threads"),
    [
        ({}, 8),
        ({"OMP_NUM_THREADS": "2"}, 2),
        ({"OMP_NUM_THREADS": "2", "OPENBLAS_NUM_THREADS": "3"}, 3),
        ({"OMP_NUM_THREADS": "64"}, 8),
        ({"OMP_NUM_THREADS": "0"}, 8),
        ({"OPENBLAS_NUM_THREADS": "many", "GOTO_NUM_THREADS": " 4 "}, 4),
    ],
)
def test_thread_count_follows_openblas_rule(environment: Mapping[str, str], threads: int) -> None:
    assert resolve_thread_count(environment, cpus=8) == threads
