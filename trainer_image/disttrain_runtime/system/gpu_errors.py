"""Classifies the messages of CUDA, NCCL and NVIDIA's driver, for a rank's exceptions and for a script's output. Pure.

Only errors that a program cannot normally cause blame the hardware. The sources are `cudaError_t` in the CUDA Runtime
API, `ncclResult_t` in NCCL's user guide, and `nverror.h` in NVIDIA's open GPU kernel modules, whose Xid numbers are
explained at https://docs.nvidia.com/deploy/xid-errors/.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from disttrain_contract.failures import UNSUPPORTED_DRIVER, FailureClass


@dataclass(frozen=True, slots=True)
class GpuErrorKind:
    """The meaning of the lines that match a regular expression."""

    failure_class: FailureClass
    pattern: str
    advice: str = ""
    is_sticky: bool = False
    """The process cannot use its GPU any more, so its state is lost."""
    may_hide_sticky: bool = False
    """A library reports a sticky error of an earlier kernel in these words too."""


@dataclass(frozen=True, slots=True)
class GpuError:
    """A recognized error, and the line that shows it."""

    kind: GpuErrorKind
    line: str

    @property
    def message(self) -> str:
        """The line, shortened to leave room for the advice."""
        return "; ".join(filter(None, (self.line[:_MAX_LINE].rstrip(". "), self.kind.advice)))


_MAX_LINE = 600
_CUDA = r"(?i:\bcuda (?:\w+ )?(?:error|failure)\b|Error \[CUDA\]|CUDA_ERROR_).{0,80}"
_NCCL = r"(?:NCCL|nccl hit async error).*"
_XID = r"\bXid \([\w:.]+\): "
_KINDS = (
    GpuErrorKind(
        FailureClass.HARDWARE,
        r"uncorrectable ECC error encountered|uncorrectable NVLink error detected"
        r"|CUDA_ERROR_(?:ECC|NVLINK)_UNCORRECTABLE|cudaError(?:ECC|Nvlink)Uncorrectable"
        r"|fallen off the bus|GPU is lost|GPU requires reset|Unable to determine the device handle for GPU"
        # Memory (48, 64, 94, 95, 140), firmware (62, 119, 120, 143), NVLink (74) and PCIe (79).
        rf"|{_XID}(?:48|62|64|74|79|94|95|119|120|140|143)\b|SXid \([\w:.]+\): \d+, Fatal",
        is_sticky=True,
    ),
    GpuErrorKind(
        FailureClass.CODE,
        rf"{_CUDA}(?:device-side assert|illegal memory access|illegal instruction|misaligned address"
        rf"|hardware stack error|invalid program counter)|{_XID}(?:13|31|43)\b"
        r"|block: \[[\d,]+\], thread: \[[\d,]+\] Assertion",
        "this is usually a bug, such as an index out of range. Set CUDA_LAUNCH_BLOCKING=1 to find the operation",
        is_sticky=True,
    ),
    GpuErrorKind(
        FailureClass.DEVICE,
        rf"{_CUDA}(?:unspecified launch failure|unknown error|launch timed out|busy or unavailable"
        r"|Invalid access of peer GPU memory)",  # The last one can also follow the death of a peer.
        is_sticky=True,
    ),
    GpuErrorKind(
        FailureClass.OOM,
        rf"CUDA out of memory|{_CUDA}out of memory|Failed to CUDA [cm]alloc"
        r"|\bCU[A-Z_]+_(?:ALLOC|DEVICE_ALLOCATION)_FAILED",
        "lower the batch size and accumulate gradients, or use mixed precision, activation checkpointing or sharding",
    ),
    GpuErrorKind(
        FailureClass.CODE,
        UNSUPPORTED_DRIVER.pattern,
        "use a build of torch that supports this GPU and its driver",
    ),
    GpuErrorKind(
        FailureClass.CODE,
        r"Error while creating shared memory segment|failed to extend /dev/shm/nccl",
        "/dev/shm is too small for NCCL. Raise spec.sharedMemory",
    ),
    GpuErrorKind(
        FailureClass.CODE,
        r"Duplicate GPU detected|Multiple Ranks are using the same GPU",
        "give each rank the GPU of its LOCAL_RANK",
    ),
    GpuErrorKind(
        FailureClass.NETWORK,  # NCCL also reports the loss of a peer as a system error or an internal error.
        r"ncclRemoteError|remote process exited|NCCL communicator was aborted|Watchdog caught collective operation"
        r"|NCCL operation timed out|Work timed out during finalize|collective timeout or exception"
        r"|Aborting process on rank \d+ due to timeout|(?:nccl hit async error|NCCL Async Error): timeout"
        r"|Connection closed by remote peer \S+<\d+>|NET/IB.*: Got (?:completion|CQE)|Socket recv failed while polling"
        r"|(?:\bsocket[A-Z]\w+|\bNet ?:|NET/Socket|Call to (?:recv|connect)).*"
        r"(?:Connection (?:refused|reset|timed out)|connection abort|Broken pipe|No route to host)",
    ),
    GpuErrorKind(FailureClass.CODE, rf"{_NCCL}invalid (?:usage|argument)|ncclInvalid(?:Usage|Argument)"),
    GpuErrorKind(
        FailureClass.DEVICE,
        rf"{_NCCL}(?:unhandled (?:cuda|system)|internal) error|nccl(?:UnhandledCuda|System|Internal)Error",
    ),
    GpuErrorKind(FailureClass.CODE, r"\bCU(?:BLAS|DNN|SOLVER|SPARSE)_STATUS_|cuFFT error: ", may_hide_sticky=True),
    GpuErrorKind(FailureClass.CODE, r"\bCUDA error: "),  # torch ends these messages with lines of general hints.
    GpuErrorKind(FailureClass.DEVICE, r"Aborting process on rank \d+ due to "),
)
"""The first kind that matches any line applies, so causes come before the errors that wrap or follow them."""
_HARMLESS = re.compile(r"NCCL INFO|^\s+raise ")
_MISSING_DEVICE = re.compile(
    r"No CUDA GPUs are available|no CUDA-capable device is detected|CUDA_ERROR_NO_DEVICE|Found no NVIDIA driver"
    r"|CUDA driver initialization failed|CUDA unknown error|system not yet initialized|no GPUs found"
    r"|requires at least one CUDA device|can use none of them"  # The last one is `NoGpuError`.
)
CPU_BUILD = "this torch was built without CUDA"


def reports_missing_device(message: str) -> bool:
    """Return whether CUDA has found no usable GPU. That is the node's fault only if the pod was given one."""
    is_image_at_fault = CPU_BUILD in message or UNSUPPORTED_DRIVER.search(message) is not None
    return _MISSING_DEVICE.search(message) is not None and not is_image_at_fault


def explain_cuda_start(error: str, cuda_version: str) -> str:
    """Return the cause and the fix for the error with which a build of torch for `cuda_version` has failed to start."""
    if match := re.search(r"too old \(found version (\d+)\)", error):
        major, minor = divmod(int(match[1]) // 10, 100)  # CUDA 12.8 is 12080.
        return (
            f"the NVIDIA driver is too old. It supports CUDA {major}.{minor}, and this torch was built for CUDA "
            f"{cuda_version}. Use a build of torch for CUDA {major}, or nodes with a newer driver"
        )
    fix = "Check that the node's libcuda.so.1 is on LD_LIBRARY_PATH, and that it supports CUDA"
    return f"{error[:_MAX_LINE].rstrip('. ')}. {fix} {cuda_version}"


def find_driver_warning(output: str) -> GpuError | None:
    """Return torch's warning that it does not support the driver. Later errors only say that there is no GPU."""
    lines = (line.partition("Warning: CUDA initialization: ")[2] for line in output.splitlines())
    return find_gpu_error("\n".join(filter(UNSUPPORTED_DRIVER.search, lines)))


def find_gpu_error(text: str) -> GpuError | None:
    """Return the most specific GPU error in a message or in the output that ended a program."""
    lines = [line.strip() for line in text.splitlines() if not _HARMLESS.search(line)]
    return next((GpuError(kind, line) for kind in _KINDS for line in lines if re.search(kind.pattern, line)), None)
