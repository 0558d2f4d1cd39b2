"""A delay on one rank counts as its data or computing, and as waiting on its peer."""

from __future__ import annotations

import pytest

from support.gpu.jobs import DEVICE_TYPE, PROGRAMS, build_gpu_environment
from support.harness.local_run import WORKER_PYTHON, build_environment
from support.harness.warm_python import run_python

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("device", ["cpu", DEVICE_TYPE])
def test_delay_is_attributed(device, tmp_path):
    env = build_environment({} if device == "cpu" else build_gpu_environment())
    launcher = [WORKER_PYTHON, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    run_python([*launcher, PROGRAMS / "step_parts.py", device], env=env, cwd=tmp_path, timeout=360)
