"""Tests what a real agent reports of NVML's verdict, with nvidia-ml-py and a compiled substitute for the driver."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pynvml
import pytest

from disttrain_runtime.agent.gpu_health import PROBE_MODULE
from support.fakes.nvidia_libraries import compile_library
from support.fakes.task_agent import UID, find_lines
from support.harness.agent_process import make_assignment, python, until
from support.harness.agent_server import Rig

DRIVER = r"""
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>
struct Field { unsigned id, scope; long time, latency; unsigned type, result; long value; };
// The file has the results of the initialization, of the second GPU and of its field, and the field's value.
static int init, device, field, action;
extern "C" {
int nvmlInitWithFlags(unsigned) {
    FILE* state = fopen(getenv("DRIVER_STATE"), "r+");
    fscanf(state, "%d %d %d %d", &init, &device, &field, &action);
    fseek(state, 0, SEEK_END), fputs(" asked", state), fclose(state);
    if (init < 0) pause();
    return init;
}
int nvmlDeviceGetCount_v2(unsigned* count) { *count = 2; return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, long* handle) { *handle = index + 1; return index ? device : 0; }
int nvmlDeviceGetUUID(long handle, char* uuid, unsigned size) { snprintf(uuid, size, "GPU-%ld", handle); return 0; }
int nvmlDeviceGetFieldValues(long handle, int, Field* values) {
    if (values->id != 230) return 2;
    if (handle == 2) values->type = 1, values->result = field, values->value = action;
    return 0;
}
}
"""
PROGRAM = """
import os, time
from disttrain_contract.messages import Progress
from disttrain_contract.rank_protocol import RankEvent, encode_rank_message
from disttrain_runtime.rank.heartbeat import Heartbeat, Phase
heartbeat, step = Heartbeat.from_env(os.environ), 0
print("up", flush=True)
while not os.path.exists(os.environ["FOLDER"] + "/fail"):
    if os.path.exists(os.environ["FOLDER"] + "/train"):
        heartbeat.enter(Phase.FORWARD, step := step + 1)
        os.write(int(os.environ["DISTTRAIN_REPORT_FD"]), encode_rank_message(RankEvent.PROGRESS, Progress(step=step)))
    time.sleep(0.02)
os.unlink(os.environ["FOLDER"] + "/fail")
raise RuntimeError("CUDA error: unspecified launch failure")
"""
RUN = replace(python(PROGRAM), processes_per_worker=1, instrumentation="None")
HEALTHY, NEEDS_RESET = "0 0 0 0", f"0 0 0 {pynvml.NVML_GPU_RECOVERY_ACTION_GPU_RESET}"
RESET = "the driver says that GPU 1 (GPU-2) needs a reset"


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return compile_library(DRIVER, tmp_path_factory.mktemp("driver") / "libnvidia-ml.so.1")


@pytest.fixture
def driver(library: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Give the test's processes two GPUs, and return the file with the state of their driver."""
    variables = {"DRIVER_STATE": str(tmp_path / "driver"), "NVIDIA_VISIBLE_DEVICES": "GPU-1,GPU-2"}
    for name, value in (library | variables).items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return tmp_path / "driver"


@pytest.mark.parametrize(
    ("state", "visible", "expected"),
    [
        (HEALTHY, "0,1", ""),
        (NEEDS_RESET, "0,1", RESET),
        (NEEDS_RESET, "0", ""),
        (f"0 0 0 {pynvml.NVML_GPU_RECOVERY_ACTION_NODE_REBOOT}", "GPU-2", "GPU 1 (GPU-2) needs a reboot"),
        (f"0 0 0 {pynvml.NVML_GPU_RECOVERY_ACTION_DRAIN_AND_RESET}", "0,1", ""),
        ("0 0 0 99", "0,1", ""),
        (f"0 0 {pynvml.NVML_ERROR_NOT_SUPPORTED} 1", "0,1", ""),
        (f"0 {pynvml.NVML_ERROR_GPU_IS_LOST} 0 0", "0,1", "GPU 1 is lost"),
        (f"0 {pynvml.NVML_ERROR_GPU_IS_LOST} 0 0", "GPU-1", ""),
        (f"0 {pynvml.NVML_ERROR_NO_PERMISSION} 0 0", "0,1", ""),
        (f"{pynvml.NVML_ERROR_UNKNOWN} 0 0 1", "0,1", ""),
    ],
)
def test_only_a_clear_verdict_on_an_own_gpu_counts(driver: Path, state: str, visible: str, expected: str) -> None:
    driver.write_text(state)
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": visible}
    output = subprocess.check_output([sys.executable, "-m", PROBE_MODULE], env=environment, text=True)
    assert expected in output and bool(output) == bool(expected)


async def start(rig: Rig, incarnation: int) -> None:
    await rig.until(lambda: rig.hub.assign(UID, make_assignment(incarnation, processes=1)))
    await rig.until(lambda: rig.view("a").report is not None)


async def test_fault_is_reported_after_a_failure(connected_agent, rig: Rig, driver: Path) -> None:
    driver.write_text(HEALTHY)
    agent = connected_agent(RUN).start()
    await start(rig, 1)
    await until(lambda: "the probe of the GPUs" in agent.output)
    driver.write_text(NEEDS_RESET)
    (agent.folder / "fail").touch()
    await rig.until(lambda: rig.view("a").report.device_fault == RESET)


async def test_fault_beside_which_the_ranks_train_is_dropped(connected_agent, rig: Rig, driver: Path) -> None:
    driver.write_text(NEEDS_RESET)
    agent = connected_agent(RUN).start()
    await start(rig, 1)
    await rig.until(lambda: rig.view("a").report.device_fault == RESET)
    (agent.folder / "train").touch()
    await rig.until(lambda: rig.view("a").report.device_fault is None)
    (agent.folder / "fail").touch()
    await until(lambda: agent.output.count("the probe of the GPUs") == 2)
    await rig.until(lambda: rig.view("a").report.failure is not None)
    assert rig.view("a").report.device_fault is None


async def test_driver_that_hangs_delays_no_start(connected_agent, rig: Rig, driver: Path) -> None:
    driver.write_text("-1 0 0 0")
    agent = connected_agent(RUN).start()
    for number in (1, 2):
        await start(rig, number)
        await until(lambda number=number: len(find_lines(agent, "[rank 0] up")) == number)
        await until(lambda: "asked" in driver.read_text())
    assert driver.read_text().count("asked") == 1 and rig.view("a").report.device_fault is None
