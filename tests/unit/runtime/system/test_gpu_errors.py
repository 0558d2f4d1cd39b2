"""Tests that GPU errors get the same class as a rank's exception and as a script's output.

A comment names the GitHub issue that has the message. The others follow NVIDIA's documentation and torch's formats.
"""

from __future__ import annotations

import signal
import sys
from unittest.mock import MagicMock

import pytest

from disttrain_contract.messages import Failure
from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit
from disttrain_runtime.errors import TaskError, classify_failure, is_device_lost, is_peer_failure
from disttrain_runtime.system.gpu_errors import find_gpu_error

HINTS = (
    "\nCUDA kernel errors might be asynchronously reported at some other API call, so the stacktrace below might be "
    "incorrect.\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1.\n"
    "Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions."
)
ECC = "CUDA error: uncorrectable ECC error encountered"
OOM = "CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has a total capacity of 79.15 GiB"
NCCL = "NCCL error in: ../torch/csrc/distributed/c10d/NCCLUtils.hpp:317, {}, NCCL version 2.21.5\n{}\nLast error:\n"
SYSTEM = NCCL.format(
    "unhandled system error (run with NCCL_DEBUG=INFO for details)",
    "ncclSystemError: System call (e.g. socket, malloc) or external library call failed or device error. ",
)
UNHANDLED = NCCL.format("unhandled cuda error", "ncclUnhandledCudaError: Call to CUDA function failed.")
INTERNAL = NCCL.format("internal error", "ncclInternalError: Internal check failed.")
DEFAULT_BACKEND = (
    "NCCL AllReduce failed: unhandled system error (run with NCCL_DEBUG=INFO for details) \nNCCL Last Error: "
)
LIBRARY_ERRORS = (
    "CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling `cublasGemmEx( handle, opa, opb, m, n, k)`",
    "cuDNN error: CUDNN_STATUS_EXECUTION_FAILED",
    "cuFFT error: CUFFT_INTERNAL_ERROR",
)
MESSAGES = {
    "Hardware": [
        ECC + HINTS,  # jade-hpc-gpu/jade-hpc-gpu.github.io#194
        "CUDA error: uncorrectable NVLink error detected during the execution",  # MIC-DKFZ/nnUNet#1519
        "failed call to cuDevicePrimaryCtxRetain: CUDA_ERROR_ECC_UNCORRECTABLE",  # nagadit/DeepFaceLab_Linux#89
        "NVRM: Xid (PCI:0000:44:00): 79, GPU has fallen off the bus",  # NVIDIA/NVSentinel#155
        "NVRM: Xid (PCI:0000:3b:00): 48, pid=1234",
        UNHANDLED + "Cuda failure 214 'uncorrectable ECC error encountered'",
    ],
    "CodeError": [
        "CUDA error: device-side assert triggered" + HINTS,
        "CUDA error: invalid device ordinal" + HINTS,
        UNHANDLED + "Cuda failure 700 'an illegal memory access was encountered'",
        "NVRM: Xid (PCI:0000:01:00): 31, Ch 00000003, engmask 00000101",  # Bumblebee-Project/Bumblebee#677
        "NVRM: Xid (PCI:0000:01:00): 13, pid=79, Graphics Exception",
        "NVRM: Xid (PCI:0000:01:00): 43, pid=48, Ch 00000008",
        UNHANDLED + "Cuda failure 'CUDA driver version is insufficient for CUDA runtime version'",
        # hiyouga/LlamaFactory#7233
        SYSTEM + "Error while creating shared memory segment /dev/shm/nccl-LeXlEJ (size 9637888)",
        NCCL.format("invalid usage", "ncclInvalidUsage: This usually reflects invalid usage of NCCL library."),
    ],
    "DeviceError": [
        "NCCL Error 1: unhandled cuda error (run with NCCL_DEBUG=INFO for details)",  # NVIDIA/nccl#1283
        # ultralytics/ultralytics#24536
        "CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error" + HINTS,
        "CUDA error: unspecified launch failure" + HINTS,
        DEFAULT_BACKEND,
        SYSTEM + "Call to ibv_create_cq failed with error Cannot allocate memory",  # deepseek-ai/DeepEP#143
    ],
    "Network": [
        NCCL.format("remote process exited or there was a network error", "ncclRemoteError: A call failed"),
        INTERNAL + "Net : Call to recv from 10.200.84.247<58355> failed : Broken pipe",  # NVIDIA/nccl#795
        INTERNAL + "socketProgress: Connection closed by remote peer node2<42830>",  # NVIDIA/nccl#1232
        # NVIDIA/nccl#1515
        SYSTEM + "socketStartConnect: Connect to 10.45.234.83<47527> failed : Software caused connection abort",
        SYSTEM + "NET/IB : Got completion from peer 10.0.35.1<49189> with error 4",  # NVIDIA/nccl-tests#252
        DEFAULT_BACKEND + "socketProgress: Connection closed by remote peer node2<42830>",
        DEFAULT_BACKEND + "NET/IB: Got CQE with error (devIndex=0, wr_id=1, qp_num=7)",
        "NCCL operation timed out",
        "Work timed out during finalize",
    ],
    "OutOfMemory": [
        OOM,
        "CUDA error: out of memory" + HINTS,
        UNHANDLED + "Cuda failure 2 'out of memory'",
        UNHANDLED + "Failed to CUDA malloc 10485760 bytes",
        UNHANDLED + "Failed to CUDA calloc async 608 bytes",
        "cuFFT error: CUFFT_ALLOC_FAILED",
        "cusolver error: CUSOLVER_STATUS_ALLOC_FAILED, when calling `cusolverDnCreate(handle)`",
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
    ],
}


def format_traceback(message: str) -> str:
    text = f'Traceback (most recent call last):\n  File "train.py", line 3, in <module>\nRuntimeError: {message}'
    return "".join(f"[rank1]: {line}\n" for line in text.splitlines())


def classify(stderr: str, status: int = 1) -> Failure:
    failure = classify_exit(RankExit(rank=1, local_rank=0, status=status, stderr=stderr))
    assert failure is not None
    return failure


@pytest.mark.parametrize(("expected", "message"), [(k, m) for k, messages in MESSAGES.items() for m in messages])
def test_class(expected: str, message: str) -> None:
    aborted = f"terminate called after throwing an instance of 'c10::Error'\n  what():  {message}\nframe #0: clone"
    error = RuntimeError(message)
    for failure in (classify_failure(error), classify(format_traceback(message)), classify(aborted, -signal.SIGABRT)):
        assert failure.failure_class == expected
        assert "TORCH_USE_CUDA_DSA" not in failure.message
    assert is_peer_failure(error) == (expected == "Network")


@pytest.mark.parametrize(
    "line",
    [
        "| GPU  Name        Persistence-M| Bus-Id        Disp.A | Volatile Uncorr. ECC |",
        "uncorrectable ECC errors: 0, NVLink errors: 0, Xid 79 count: 0",
        "NVRM: Xid (PCI:0000:3b:00): 63, pid=48, Row Remapper: New row marked for remapping",
        "node:1:112 [1] NCCL INFO Call to connect returned Connection refused, retrying",
        HINTS,
    ],
)
def test_harmless_line(line: str) -> None:
    assert find_gpu_error(line) is None


def test_earlier_output_does_not_explain_another_failure() -> None:
    assert classify(f"the last run ended with {ECC}\n{format_traceback('bad shape')}").failure_class == "CodeError"
    assert classify(f"{OOM}, skipping the batch\nno more data").failure_class == "CodeError"
    assert classify(ECC, -signal.SIGKILL).failure_class == "Signal"


def test_hardware_fault_explains_later_errors() -> None:
    assert classify(format_traceback(ECC) + format_traceback(UNHANDLED)).failure_class == "Hardware"
    error = TaskError("the trial pass failed")
    error.__cause__ = RuntimeError(ECC)
    assert classify_failure(error).failure_class == "Hardware" and is_device_lost(error)


@pytest.mark.parametrize(
    "cause", ["Duplicate GPU detected : rank 0 and rank 1", "Multiple Ranks are using the same GPU/Partition."]
)
def test_shared_gpu_gets_advice(cause: str) -> None:
    message = f"Failed to initialize NCCL communicator: invalid usage \nNCCL Last Error: {cause}"
    assert "the GPU of its LOCAL_RANK" in classify(format_traceback(message)).message


@pytest.fixture
def cuda(monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    monkeypatch.setitem(sys.modules, "torch", torch := MagicMock())
    torch.cuda.is_current_stream_capturing.return_value = False
    return torch.cuda


@pytest.mark.parametrize("message", LIBRARY_ERRORS)
@pytest.mark.parametrize(
    ("state", "expected", "is_lost"),
    [
        (None, "CodeError", False),
        ("CUDA error: operation not permitted when stream is capturing", "CodeError", False),
        ("CUDA error: device-side assert triggered", "CodeError", True),
        ("CUDA error: unspecified launch failure", "DeviceError", True),
        (ECC, "Hardware", True),
    ],
)
def test_context_explains_error_of_library(
    cuda: MagicMock, message: str, state: str | None, expected: str, is_lost: bool
) -> None:
    cuda.current_stream().query.side_effect = state and RuntimeError(state + HINTS)
    failure = classify_failure(error := RuntimeError(message))
    assert (failure.failure_class, is_device_lost(error)) == (expected, is_lost)
    assert (state if is_lost else message) in failure.message


@pytest.mark.parametrize(("message", "has_context"), [(LIBRARY_ERRORS[0], False), ("bad shape", True), (OOM, True)])
def test_context_is_not_tested_without_need(cuda: MagicMock, message: str, has_context: bool) -> None:
    cuda.is_initialized.return_value = has_context
    assert not is_device_lost(RuntimeError(message)) and not cuda.current_stream.called


@pytest.mark.parametrize("message", LIBRARY_ERRORS)
def test_kernel_assertion_explains_error_of_library(message: str) -> None:
    assertion = "Indexing.cu:1515: indexSelectLargeIndex: block: [3,0,0], thread: [96,0,0] Assertion `i < size` failed."
    assert "index out of range" in classify(f"{assertion}\n{format_traceback(message)}").message


def test_out_of_memory_gets_advice() -> None:
    assert "lower the batch size" in classify(format_traceback(OOM)).message
