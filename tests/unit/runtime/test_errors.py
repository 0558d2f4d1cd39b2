"""Who is blamed for what."""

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
    """Named as torch names it."""


class OutOfMemoryError(RuntimeError):
    """Named as torch names it."""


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
        (PeerStoppedError("rank 1 was told to stop"), "Network", 143),
    ],
)
def test_blame_goes_where_it_belongs(error: BaseException, failure_class: str, exit_code: int) -> None:
    verdict = classify_failure(error)
    assert (verdict.failure_class, verdict.exit_code) == (failure_class, exit_code)


def test_who_was_overtaken_tells_by_which_incarnation() -> None:
    assert classify_failure(FencedError("overtaken", 4)).fenced_by == 4


def test_an_error_that_wraps_a_lost_peers_is_a_victims_too() -> None:
    """As torch's pipelines do: they tell which stage stumbled, and over what in the cause."""
    try:
        try:
            raise RuntimeError(GLOO)
        except RuntimeError as cause:
            raise RuntimeError("Failed to run stage backward") from cause
    except RuntimeError as error:
        assert classify_failure(error).failure_class == "Network"


def test_the_message_is_the_tracebacks_last_line() -> None:
    assert classify_failure(KeyError("weights")).message == "KeyError: 'weights'"
    assert classify_failure(StorageError("the volume is full")).message == "the volume is full"


def test_what_a_loader_process_has_caught_is_said_without_its_traceback() -> None:
    caught = TaskError(
        "Caught TaskError in DataLoader worker process 0.\nOriginal Traceback (most recent call last):\n"
        '  File "data.py", line 1, in f\ndisttrain_runtime.errors.TaskError: Task: a collated batch is odd\n'
    )
    assert classify_failure(caught).message == "Task: a collated batch is odd"


def test_a_traceback_is_given_only_when_it_shows_the_users_code() -> None:
    assert classify_failure(EntrypointError("there is no module")).traceback == ""
    assert "TaskError: batch_size" in classify_failure(TaskError("batch_size")).traceback
    try:
        try:
            raise ZeroDivisionError("in the user's module")
        except ZeroDivisionError as cause:
            raise EntrypointError("importing raised") from cause
    except EntrypointError as error:
        assert "in the user's module" in classify_failure(error).traceback


def test_a_long_traceback_keeps_its_end() -> None:
    def deeper(n: int) -> None:
        if n == 0:
            raise ValueError("at the bottom of it")
        deeper(n - 1) if n % 2 else deeper(n - 1)

    with pytest.raises(ValueError, match="bottom") as caught:
        deeper(400)
    text = classify_failure(ValueError("x" * 2 * MAX_TRACEBACK)).traceback
    assert len(text) == MAX_TRACEBACK
    assert classify_failure(caught.value).traceback.rstrip().endswith("ValueError: at the bottom of it")
