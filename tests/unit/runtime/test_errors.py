"""Tests the classification of exceptions."""

from __future__ import annotations

import pytest

from disttrain_contract.messages import MAX_TRACEBACK
from disttrain_runtime.errors import (
    EntrypointError,
    FencedError,
    PeerStoppedError,
    StorageError,
    TaskError,
    classify_failure,
)

GLOO = "[/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:547] Connection closed by peer [10.0.0.7]:31337"


class DistBackendError(RuntimeError):
    """Has the same name as torch's error."""


class OutOfMemoryError(RuntimeError):
    """Has the same name as torch's error."""


@pytest.mark.parametrize(
    ("error", "failure_class", "exit_code"),
    [
        (ValueError("loss is wrong"), "CodeError", 1),
        (FileNotFoundError("/data/train.bin"), "CodeError", 1),
        (SystemExit(3), "CodeError", 3),
        (SystemExit("sorry"), "CodeError", 1),
        (RuntimeError("shapes do not match"), "CodeError", 1),
        (ConnectionResetError("the user's own download"), "Outage", 1),
        (RuntimeError(GLOO), "Network", 1),
        (RuntimeError("Application timeout caused pair closure"), "Network", 1),
        (DistBackendError("NCCL error in ProcessGroupNCCL.cpp"), "Network", 1),
        (RuntimeError("NCCL communicator was aborted after a previous error"), "Network", 1),
        (RuntimeError("Failed to initialize NCCL communicator: invalid usage"), "CodeError", 1),
        (MemoryError(), "OutOfMemory", 1),
        (OutOfMemoryError("CUDA out of memory"), "OutOfMemory", 1),
        (EntrypointError("no such module"), "EntrypointError", 64),
        (StorageError("the volume is read-only"), "Storage", 74),
        (FencedError("overtaken"), "Network", 1),
        (PeerStoppedError("rank 1 was asked to stop"), "Network", 143),
    ],
)
def test_failure_class_and_exit_code(error: BaseException, failure_class: str, exit_code: int) -> None:
    failure = classify_failure(error)
    assert (failure.failure_class, failure.exit_code) == (failure_class, exit_code)


def test_fenced_error_names_newer_incarnation() -> None:
    assert classify_failure(FencedError("overtaken", 4)).fenced_by == 4


def test_wrapped_peer_failure_is_network_failure() -> None:
    """Pipelines in torch raise an error that names the stage, with the original error as its cause."""
    try:
        try:
            raise RuntimeError(GLOO)
        except RuntimeError as cause:
            raise RuntimeError("Failed to run stage backward") from cause
    except RuntimeError as error:
        assert classify_failure(error).failure_class == "Network"


def test_message_is_last_line_of_traceback() -> None:
    assert classify_failure(KeyError("weights")).message == "KeyError: 'weights'"
    assert classify_failure(StorageError("the volume is full")).message == "the volume is full"


def test_loader_error_message_omits_traceback() -> None:
    caught = TaskError(
        "Caught TaskError in DataLoader worker process 0.\nOriginal Traceback (most recent call last):\n"
        '  File "data.py", line 1, in f\ndisttrain_runtime.errors.TaskError: Task: a collated batch is odd\n'
    )
    assert classify_failure(caught).message == "Task: a collated batch is odd"


def test_traceback_is_included_only_for_user_code() -> None:
    assert classify_failure(EntrypointError("there is no module")).traceback == ""
    assert "TaskError: batch_size" in classify_failure(TaskError("batch_size")).traceback
    try:
        try:
            raise ZeroDivisionError("in the user's module")
        except ZeroDivisionError as cause:
            raise EntrypointError("importing raised") from cause
    except EntrypointError as error:
        assert "in the user's module" in classify_failure(error).traceback


def test_long_traceback_keeps_its_end() -> None:
    def recurse(n: int) -> None:
        if n == 0:
            raise ValueError("at the bottom of it")
        recurse(n - 1) if n % 2 else recurse(n - 1)

    with pytest.raises(ValueError, match="bottom") as caught:
        recurse(400)
    text = classify_failure(ValueError("x" * 2 * MAX_TRACEBACK)).traceback
    assert len(text) <= MAX_TRACEBACK
    assert classify_failure(caught.value).traceback.rstrip().endswith("ValueError: at the bottom of it")


@pytest.mark.parametrize("separator", [", ", "\n"])
def test_long_error_keeps_its_start(separator: str) -> None:
    with pytest.raises(RuntimeError) as raised:
        raise RuntimeError("wrong keys: " + separator.join(map(str, range(20000))))
    failure = classify_failure(raised.value)
    assert failure.message.startswith("RuntimeError: wrong keys: 0")
    assert failure.traceback.startswith("Traceback") and "\nRuntimeError: wrong keys: 0" in failure.traceback
