"""The faults that must be imitated inside a process.

The scripts share the folder BENCH_FAULTS with the benchmark, which starts a fault by creating the file `FAULT@SCOPE`
there. A control run has no such folder.
"""

import errno
import os
import threading
from pathlib import Path

from torch import Tensor

FOLDER = os.environ.get("BENCH_FAULTS")


def record_occurrence() -> None:
    """Tell the benchmark that the fault or the unusual behavior has occurred. A recovery keeps empty files."""
    if FOLDER:
        Path(FOLDER, "occurred").touch()


def has_fault(name: str) -> bool:
    """Return whether a fault strikes now. The fault of a node or a pod stays, and the fault of a rank strikes once."""
    if not FOLDER:
        return False
    scopes = [os.environ["BENCH_NODE"], os.environ["BENCH_POD_UID"]]
    if not Path(FOLDER, "occurred").exists():
        scopes.append(f"rank-{os.environ['RANK']}")
    if is_active := any(Path(FOLDER, f"{name}@{scope}").exists() for scope in scopes):
        record_occurrence()
    return is_active


def check_device() -> None:
    """Raise torch's error on a node that has lost its device."""
    if has_fault("no-device"):
        raise RuntimeError("No CUDA GPUs are available")


def read_data() -> None:
    """Wait forever in a hang, or raise the error of a dead mount."""
    if has_fault("hang"):
        threading.Event().wait()
    if has_fault("dead-mount"):
        raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN), "/data/shard.tar")


def damage_weight(weight: Tensor) -> None:
    """Change the exponent of one element of a matrix, if that fault strikes."""
    if has_fault("flip"):
        weight.data[3, 5] *= 256


def damage_gradient(gradient: Tensor) -> Tensor:
    """Return the gradient, or NaN if that fault strikes."""
    return gradient * float("nan") if has_fault("nan") else gradient
