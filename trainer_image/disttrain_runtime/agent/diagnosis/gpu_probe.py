"""Prints a line if NVIDIA's driver says that one of this worker's GPUs is faulty. `agent.gpu_health` runs this module.

It asks NVML for each GPU's recovery action, which the driver derives from the Xid errors and clears at a reset. The Xid
errors themselves and the error counters would also show the bugs of programs and the faults of the past. Any answer
that is not a clear verdict counts as healthy.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Mapping

from disttrain_runtime.agent.gpu_health import PREFIX
from disttrain_runtime.agent.usage import is_gpu_selected
from disttrain_runtime.bundle.packages import prefer_bundled_package
from disttrain_runtime.system.devices import count_visible_gpus

LIMIT_SECONDS = 60
_RECOVERY_ACTION = 230
"""NVML_FI_DEV_GET_GPU_RECOVERY_ACTION, which older versions of nvidia-ml-py do not name."""
_ACTIONS = {1: "needs a reset", 2: "needs a reboot", 6: "needs a reset of its bus", 7: "needs a reboot"}
"""Values of `nvmlDeviceGpuRecoveryAction_t`. With the others, the GPU still works or the fault is the fabric's."""
_ERRORS = {15: "is lost", 16: "needs a reset"}
"""NVML_ERROR_GPU_IS_LOST and NVML_ERROR_RESET_REQUIRED."""


def find_faults(environment: Mapping[str, str]) -> Iterator[str]:
    """Yield a description of each faulty GPU of this worker, and nothing without an NVIDIA driver."""
    import pynvml

    try:
        pynvml.nvmlInit()
        count = pynvml.nvmlDeviceGetCount()
    except pynvml.NVMLError:
        return
    has_all = count <= count_visible_gpus(environment)  # A lost GPU has no UUID by which to recognize it.
    for index in range(count):
        uuid = ""
        try:
            handle = pynvml.nvmlDeviceGetHandleByIndex(index)
            uuid = pynvml.nvmlDeviceGetUUID(handle)
            (field,) = pynvml.nvmlDeviceGetFieldValues(handle, [_RECOVERY_ACTION])
            fault = _ERRORS.get(field.nvmlReturn) if field.nvmlReturn else _ACTIONS.get(field.value.uiVal)
        except pynvml.NVMLError as error:
            fault = _ERRORS.get(error.value)
        if fault and (has_all or is_gpu_selected(index, uuid, environment)):
            yield f"GPU {index} ({uuid}) {fault}" if uuid else f"GPU {index} {fault}"


if __name__ == "__main__":
    signal.alarm(LIMIT_SECONDS)  # An open device would keep an administrator from resetting it.
    prefer_bundled_package("pynvml")
    if faults := ", and ".join(find_faults(os.environ)):
        print(f"{PREFIX}{faults}", flush=True)
    os._exit(0)  # An orderly exit could wait for the driver.
