"""Values reach the host from a GPU, also where memory cannot be pinned."""

from __future__ import annotations

import pytest

from support.gpu.jobs import PROGRAMS, build_gpu_environment, simulator_only
from support.harness.local_run import WORKER_PYTHON, build_environment
from support.harness.warm_python import run_python

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("case", ["checksums", "snapshot", "paged", pytest.param("unpinned", marks=simulator_only)])
def test_host_copies(case, tmp_path):
    env = build_environment(build_gpu_environment(1))
    run_python([WORKER_PYTHON, PROGRAMS / "host_copies.py", case], env=env, cwd=tmp_path)
