"""Ends a script that was given GPUs and cannot see them, as `select_device` ends a task.

Most scripts fall back to the CPU without a word, and would then occupy their GPUs for weeks.
"""

from __future__ import annotations

import torch

from disttrain_runtime.distributed.rendezvous import check_gpus
from disttrain_runtime.errors import NoGpuError
from disttrain_runtime.instrumentation.exits import exit_rank
from disttrain_runtime.system.wording import is_local_run


def exit_without_gpu() -> None:
    """Check the GPUs. This may load the driver, so call it only when the script has chosen its device."""
    if is_local_run() and torch.version.cuda is None:
        return  # The GPUs of a workstation are not meant for a torch that was built without CUDA.
    try:
        check_gpus()
    except NoGpuError as error:
        exit_rank(error.failure_class, error.exit_code, str(error))
