"""A GPU writes its snapshots into the agent's memory directly, and a plain copy takes over if that fails."""

from __future__ import annotations

import pytest

from support.gpu.jobs import PROGRAMS, USES_REAL_GPUS, build_gpu_environment
from support.harness.local_run import WORKER_PYTHON, build_environment
from support.harness.warm_python import run_python

pytestmark = pytest.mark.torch


def test_direct_copies(tmp_path):
    checks = [
        "file_has_the_state",
        "early_writers",
        "stream_waits_instead_of_the_host",
        "second_generation_is_registered_in_advance",
        "capture_ends_the_registration",
    ]
    if not USES_REAL_GPUS:
        checks += ["host_copies_only_samples", "plain_copy_takes_over", "failed_background_copy_is_discarded"]
    env = build_environment(build_gpu_environment(1 if USES_REAL_GPUS else 2))
    run_python([WORKER_PYTHON, PROGRAMS / "direct_copies.py", *checks], env=env, cwd=tmp_path)
