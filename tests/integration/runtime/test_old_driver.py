"""Tests that a driver which is too old for the installed torch is named, and does not count as faulty hardware."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from disttrain_contract.failures import UNSUPPORTED_DRIVER, FailureClass
from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit
from support.fakes.nvidia_libraries import compile_library

pytestmark = pytest.mark.torch

DRIVER = 'extern "C" int cuDriverGetVersion(int* version) { *version = 11080; return 0; }'
PROGRAM = """
import sys, traceback, torch
from disttrain_runtime.distributed import rendezvous
rendezvous.count_visible_gpus = lambda _: 1
print(torch.version.cuda or "")

def use_nccl():
    torch.distributed.init_process_group("nccl", store=torch.distributed.HashStore(), rank=0, world_size=1)

for action in (use_nccl, torch.cuda.init, rendezvous.check_gpus):
    try:
        action()
    except Exception:
        traceback.print_exc()
    print("NEXT", file=sys.stderr)
"""


def test_old_driver_is_no_hardware_fault(tmp_path, monkeypatch):
    monkeypatch.setenv("NVIDIA_VISIBLE_DEVICES", "GPU-a")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    environment = os.environ | compile_library(DRIVER, tmp_path / "libcuda.so.1")
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, check=True)
    outputs = done.stderr.split("NEXT")[:-1]
    failures = [classify_exit(RankExit(rank=0, local_rank=0, status=1, stderr=output)) for output in outputs]
    assert [failure.failure_class for failure in failures] == [FailureClass.CODE] * 3, failures
    if cuda_version := done.stdout.strip():
        assert all(UNSUPPORTED_DRIVER.search(failure.message) for failure in failures), failures
        assert "CUDA 11.8" in failures[-1].message and f"CUDA {cuda_version}" in failures[-1].message
