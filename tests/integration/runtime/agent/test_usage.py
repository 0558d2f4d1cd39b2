"""Tests measuring a worker's processes, and the real nvidia-ml-py with a compiled substitute for the driver."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from disttrain.sdk.errors import NotAllowed
from disttrain.sdk.job import Worker
from disttrain.sdk.usage import collect_usage, describe_usage
from disttrain_contract.usage import MODULE
from disttrain_runtime.agent.usage import is_gpu_selected
from support.fakes.nvidia_libraries import compile_library

WORKER = Worker({
    "metadata": {"name": "job-0"},
    "spec": {"containers": [{"name": "trainer", "resources": {"limits": {"cpu": "1500m", "memory": "8Gi"}}}]},
    "status": {"containerStatuses": [{"name": "trainer", "state": {"running": {}}}]},
})  # fmt: skip
DRIVER = """
#include <stdio.h>
extern "C" {
int nvmlInitWithFlags(unsigned) { return 0; }
int nvmlDeviceGetCount_v2(unsigned* count) { *count = 3; return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, long* handle) { *handle = index + 1; return 0; }
int nvmlDeviceGetUUID(long handle, char* uuid, unsigned size) { snprintf(uuid, size, "GPU-%ld", handle); return 0; }
int nvmlDeviceGetMemoryInfo(long handle, long* info) { info[0] = 80L << 30; info[2] = handle << 30; return 0; }
int nvmlDeviceGetUtilizationRates(long handle, unsigned* rates) { rates[0] = 97; return handle == 3 ? 3 : 0; }
}
"""


@pytest.fixture
def measure():
    program = "data = b'x' * 2**27\nprint(flush=True)\nwhile True: pass"
    command = ["sh", "-c", '"$@"; true', "sh", sys.executable, "-c", program]
    with subprocess.Popen(
        command, env={"CUDA_VISIBLE_DEVICES": "1,2"}, stdout=subprocess.PIPE, start_new_session=True
    ) as shell:
        shell.stdout.readline()
        yield lambda _: subprocess.check_output([sys.executable, "-m", MODULE, str(shell.pid)], text=True)
        os.killpg(shell.pid, signal.SIGKILL)


def test_descendants_are_measured(measure):
    usage = collect_usage([WORKER], measure)["job-0"]
    assert usage.cpu_cores > 0
    assert 2**27 <= usage.memory_bytes < 2**28
    assert " of 1.5, memory 0.1" in describe_usage(WORKER, usage)[0]


def test_only_own_gpus_are_shown(measure, tmp_path, monkeypatch):
    monkeypatch.setenv("LD_LIBRARY_PATH", compile_library(DRIVER, tmp_path / "libnvidia-ml.so.1")["LD_LIBRARY_PATH"])
    lines = describe_usage(WORKER, collect_usage([WORKER], measure)["job-0"])
    assert lines[1:] == ["GPU 0: 97%, memory 2.00 of 80 GiB", "GPU 1: memory 3.00 of 80 GiB"]


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({}, True),
        ({"CUDA_VISIBLE_DEVICES": ""}, False),
        ({"NVIDIA_VISIBLE_DEVICES": "5"}, True),
        ({"NVIDIA_VISIBLE_DEVICES": "GPU-b,GPU-a"}, True),
        ({"NVIDIA_VISIBLE_DEVICES": "GPU-b"}, False),
    ],
)
def test_gpu_selection(environment, expected):
    assert is_gpu_selected(0, "GPU-a", environment) == expected


def test_forbidden_pod_is_left_out():
    def refuse(_):
        raise NotAllowed("pods/exec is forbidden", status=403)

    assert collect_usage([WORKER], refuse) == {}
