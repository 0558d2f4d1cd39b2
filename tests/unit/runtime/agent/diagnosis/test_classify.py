"""Tests the classification of rank exits."""

from __future__ import annotations

import errno
import os
import signal
from dataclasses import replace

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit, classify_start_error
from disttrain_runtime.errors import classify_failure

TRACEBACK = """\
epoch 3
Traceback (most recent call last):
  File "train.py", line 9, in <module>
    main()
ValueError: no such thing
"""
GLOO = TRACEBACK.replace(
    "ValueError: no such thing", "RuntimeError: [pair.cc:534] Connection closed by peer [10.0.0.2]"
)
REPORTED = Failure(rank=9, local_rank=9, exit_code=1, failure_class=FailureClass.CODE, message="KeyError: 'x'", step=4)


def classify(status: int, stderr: str = "", **fields: object) -> Failure | None:
    return classify_exit(RankExit(rank=3, local_rank=1, status=status, stderr=stderr, **fields))  # type: ignore[arg-type]


def summarize(status: int, stderr: str = "", **fields: object) -> tuple[FailureClass, int, str]:
    failure = classify(status, stderr, **fields)
    assert failure is not None and (failure.rank, failure.local_rank) == (3, 1)
    return failure.failure_class, failure.exit_code, failure.message


def test_exit_zero_is_not_failure() -> None:
    assert classify(0, TRACEBACK) is None


def test_exception_gives_message_and_traceback() -> None:
    failure = classify(1, TRACEBACK, step=7)
    assert failure and failure.message == "ValueError: no such thing"
    assert failure.failure_class is FailureClass.CODE and failure.exit_code == 1 and failure.step == 7
    assert failure.traceback.startswith("Traceback") and failure.traceback.endswith("no such thing")


WRONG_SHAPE = "RuntimeError: Error(s) in loading state_dict for Net:\n\tsize mismatch for weight\n\tand for bias"


@pytest.mark.parametrize("prefix", ["", "[rank3]: "])
@pytest.mark.parametrize("after", ["", "\n[W109 21:00:00.1 ProcessGroupNCCL.cpp:1538] the group was not destroyed\n"])
@pytest.mark.parametrize(
    ("error", "message"),
    [
        (WRONG_SHAPE, " ".join(WRONG_SHAPE.split())),
        ("ValueError: first\n\nsecond", "ValueError: first second"),
        ("ValueError: first\n" + "x" * 500, f"ValueError: first {'x' * 400} ..."),
    ],
    ids=["wrong-shape", "blank-line", "long"],
)
def test_error_of_several_lines_is_kept(error: str, message: str, prefix: str, after: str) -> None:
    lines = TRACEBACK.replace("ValueError: no such thing", error).splitlines(keepends=True)
    failure = classify(1, "".join(prefix + line for line in lines) + after)
    assert failure and failure.message == message and failure.traceback.endswith(error)


def test_output_after_a_logged_error_is_not_its_message() -> None:
    assert summarize(1, TRACEBACK.replace("<module>", "upload") + "epoch 4\n")[2] == "ValueError: no such thing"


def test_resource_tracker_warning_is_not_last_line() -> None:
    warning = "resource_tracker.py:254: UserWarning: resource_tracker: There appear to be 1 leaked\n  warnings.warn(\n"
    assert summarize(1, f"no data\n{warning}") == summarize(1, "no data\n")


def test_last_line_is_used_without_traceback() -> None:
    assert summarize(3, "loading\nno data in /data\n\n") == (FailureClass.CODE, 3, "exit code 3: no data in /data")
    assert summarize(3) == (FailureClass.CODE, 3, "exit code 3")


def test_kill_ignores_earlier_output() -> None:
    assert summarize(-signal.SIGKILL, TRACEBACK) == (FailureClass.SIGNAL, 137, "exit code 137 (SIGKILL)")
    assert summarize(-signal.SIGTERM, GLOO) == (FailureClass.SIGNAL, 143, "exit code 143 (SIGTERM)")


def test_logged_import_error_does_not_explain_signal_behind_shell() -> None:
    logged = TRACEBACK.replace("ValueError: no such thing", "ModuleNotFoundError: No module named 'triton'")
    assert summarize(1, logged)[0] is FailureClass.UNUSABLE_IMAGE
    assert summarize(137, logged + "run.sh: line 3: 41 Killed python train.py\n")[0] is FailureClass.CODE


def test_crash_includes_faulthandler_stack() -> None:
    stack = 'Fatal Python error: Segmentation fault\n\nCurrent thread 0x1:\n  File "a.py", line 2 in f\n'
    failure = classify(-signal.SIGSEGV, stack)
    assert failure and failure.failure_class is FailureClass.SIGNAL
    assert failure.message == "exit code 139 (SIGSEGV): Segmentation fault" and "a.py" in failure.traceback


def test_oom_kill_names_limit() -> None:
    kind, code, message = summarize(-signal.SIGKILL, "step 4\n", oom_kills=1, memory_limit=512 * 2**20)
    assert (kind, code) == (FailureClass.OOM, 137)
    assert message.startswith("out of memory: killed by the kernel at the container's limit of 512 MiB")
    child = "RuntimeError: DataLoader worker (pid 7) is killed by signal: Killed."
    assert summarize(1, TRACEBACK.replace("ValueError: no such thing", child), oom_kills=1)[0] is FailureClass.OOM
    assert summarize(1, "", oom_kills=1, reported=replace(REPORTED, message=child))[0] is FailureClass.OOM
    assert summarize(137, TRACEBACK + "\ntrain.sh: line 3: 17 Killed", oom_kills=1)[0] is FailureClass.OOM, (
        "under a shell"
    )
    assert summarize(1, TRACEBACK, oom_kills=1)[0] is FailureClass.CODE, "the OOM kill is unrelated"


@pytest.mark.parametrize(
    ("last_line", "kind"),
    [
        ("MemoryError", FailureClass.OOM),
        ("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2 GiB", FailureClass.OOM),
        ("torch.cuda.OutOfMemoryError: CUDA out of memory.", FailureClass.OOM),
        ("OSError: [Errno 28] No space left on device: '/checkpoints/x'", FailureClass.STORAGE),
        ("OSError: [Errno 30] Read-only file system", FailureClass.STORAGE),
        ("OSError: [Errno 116] Stale file handle", FailureClass.STORAGE),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'data'", FailureClass.CODE),
        ("botocore.exceptions.EndpointConnectionError: Could not connect to the endpoint URL", FailureClass.OUTAGE),
        ("torch.distributed.DistBackendError: NCCL error: ncclRemoteError: …", FailureClass.NETWORK),
        ("RuntimeError: NCCL operation failed: ncclInProgress", FailureClass.NETWORK),
        ("torch.distributed.DistNetworkError: The client socket has timed out", FailureClass.NETWORK),
        ("RuntimeError: [pair.cc:534] Connection reset by peer", FailureClass.NETWORK),
        ("ModuleNotFoundError: No module named 'numpyy'", FailureClass.UNUSABLE_IMAGE),
    ],
)
def test_exception_determines_class(last_line: str, kind: FailureClass) -> None:
    assert summarize(1, TRACEBACK.replace("ValueError: no such thing", last_line))[0] is kind


@pytest.mark.parametrize("number", [errno.ENOTCONN, errno.ESTALE, errno.EIO])
def test_dead_mount_is_storage_error(number: int) -> None:
    error = OSError(number, os.strerror(number), "/data/shard.tar")
    direct = TRACEBACK.replace("ValueError: no such thing", f"OSError: {error}").removeprefix("epoch 3\n")
    wrapped = OSError(f"Caught OSError in DataLoader worker process 0.\nOriginal {direct}")
    for raised in (error, wrapped):
        stderr = TRACEBACK.replace("ValueError: no such thing", f"OSError: {raised}")
        assert summarize(1, stderr)[0] is classify_failure(raised).failure_class is FailureClass.STORAGE


def test_missing_device_is_hardware_fault_if_gpu_was_given(monkeypatch: pytest.MonkeyPatch) -> None:
    stderr = TRACEBACK.replace("ValueError: no such thing", "RuntimeError: No CUDA GPUs are available")
    monkeypatch.setenv("NVIDIA_VISIBLE_DEVICES", "GPU-1")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "-1")
    assert summarize(1, stderr)[0] is FailureClass.CODE
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    assert summarize(1, stderr)[0] is FailureClass.HARDWARE


@pytest.mark.parametrize(
    ("status", "stderr"),
    [
        (2, "python: can't open file '/app/train.py': [Errno 2] No such file or directory\n"),
        (1, "/usr/bin/python3: No module named trainn\n"),
        (1, "/usr/bin/python3: Error while finding module specification for 'a.b' (ModuleNotFoundError: …)\n"),
        (127, "sh: 1: trian: not found\n"),
        (126, "sh: 1: ./train.sh: Permission denied\n"),
    ],
)
def test_missing_program_is_entrypoint_error(status: int, stderr: str) -> None:
    kind, code, message = summarize(status, stderr)
    assert (kind, code) == (FailureClass.ENTRYPOINT, 64)
    assert message.startswith(stderr.strip()) and "check spec.command" in message


@pytest.mark.parametrize("suffix", ["", "\r 12%|█▏        | 45/375 [00:12<01:00, 3.75it/s]\n"])
@pytest.mark.parametrize(("printed", "kind"), [(TRACEBACK, FailureClass.CODE), (GLOO, FailureClass.NETWORK)])
def test_progress_bar_does_not_hide_traceback(printed: str, kind: FailureClass, suffix: str) -> None:
    """A progress bar leaves its line unterminated, and is drawn again at exit."""
    bar = "\r 12%|█▏        | 45/375 [00:11<01:00, 3.75it/s]"
    for prefix in ("", "[rank0]: "):
        lines = "".join(prefix + line for line in printed[printed.index("Traceback") :].splitlines(keepends=True))
        failure = classify(1, bar + lines + suffix)
        assert failure and failure.failure_class is kind and failure.traceback.startswith("Traceback")


def test_runtime_exit_codes() -> None:
    assert summarize(64, "cannot import digits:build\n")[0] is FailureClass.ENTRYPOINT
    assert summarize(74, "")[0] is FailureClass.STORAGE


def test_unexecutable_command() -> None:
    failure = classify_start_error(3, 1, "trian", FileNotFoundError(errno.ENOENT, "No such file or directory"))
    assert failure.failure_class is FailureClass.ENTRYPOINT and failure.exit_code == 64
    assert failure.message.startswith("cannot start 'trian': No such file or directory")
    assert classify_start_error(3, 1, "a\0b", ValueError("embedded null byte")).failure_class is FailureClass.ENTRYPOINT


@pytest.mark.parametrize("number", [errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM])
def test_resource_limit_is_retryable(number: int) -> None:
    failure = classify_start_error(3, 1, "train", OSError(number, os.strerror(number)))
    assert failure.failure_class is FailureClass.CODE and failure.exit_code == 1, "it is retried"
    assert failure.message.startswith(f"cannot start 'train': {os.strerror(number)}; the pod has reached its limit")


def test_reported_failure_takes_precedence() -> None:
    failure = classify(5, TRACEBACK, reported=REPORTED)
    assert failure and failure.message == "KeyError: 'x'" and failure.step == 4
    assert (failure.rank, failure.local_rank, failure.exit_code) == (3, 1, 5)


@pytest.mark.parametrize(("status", "reported"), [(0, 0), (0, 300), (-15, 1)])
def test_failure_never_has_exit_code_zero(status: int, reported: int) -> None:
    assert summarize(status, "", reported=replace(REPORTED, exit_code=reported))[1] == 1


@pytest.mark.parametrize("status", [-signal.SIGTERM, -signal.SIGKILL, 143, 1])
def test_requested_stop_is_not_failure(status: int) -> None:
    assert classify(status, "stopping\n", signalled=True) is None
    interrupted = TRACEBACK.replace("ValueError: no such thing", "KeyboardInterrupt")
    assert classify(status, interrupted, signalled=True) is None


def test_failure_during_stop_is_reported() -> None:
    assert summarize(-signal.SIGTERM, TRACEBACK, signalled=True)[2].endswith("ValueError: no such thing")
    assert summarize(1, GLOO, signalled=True)[0] is FailureClass.NETWORK


def test_inconclusive_and_oom_kill_fields() -> None:
    def get_flags(status: int, stderr: str = "", oom_kills: int = 0) -> tuple[bool, bool]:
        failure = classify_exit(RankExit(rank=0, local_rank=0, status=status, stderr=stderr, oom_kills=oom_kills))
        assert failure is not None
        return failure.is_inconclusive, failure.is_oom_kill

    assert get_flags(3) == (True, False)
    assert get_flags(1, "set --data") == get_flags(1, "MemoryError") == (False, False)
    assert get_flags(-9, oom_kills=1) == (False, True)
    assert classify_start_error(0, 0, "python", OSError(errno.EAGAIN, "try again")).is_inconclusive
