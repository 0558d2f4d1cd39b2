"""The NCCL settings of a process group whose ranks must survive its failure.

torch reads them when a group is created. A command gets them only once it is known to have a session, because
nothing but torch's own error handling would end the wait of any other rank. This module does not import torch.
"""

from __future__ import annotations

import os

NCCL_RECOVERY_ENV = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",
}
"""Keeps torch from aborting a rank, and losing its state, when its NCCL group fails.

With only the first variable, torch still aborts some minutes after writing a dump. The third leaves a CUDA error to the
main thread, which can report it.
"""


def configure_nccl_for_recovery() -> None:
    """Set the variables for the groups that this process creates from now on. The user's own values are kept."""
    for name, value in NCCL_RECOVERY_ENV.items():
        os.environ.setdefault(name, value)
