"""Tests that an abort gets the class of its reason, whatever is printed around it and whoever reports the exit."""

from __future__ import annotations

import signal

import pytest

from disttrain_contract.messages import Failure
from disttrain_operator.core.diagnosis.hangs import _TIMEOUT
from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit
from disttrain_runtime.rank.heartbeat import ExitState
from support.fakes.rank_output import BUG, HANDLED, PEER_LOST, torchrun_summary

LOG = "[rank1]:[E103 12:00:00.000000000 ProcessGroupNCCL.cpp:1] [TC][rank=0][name=3] "
ABORT = LOG + "Aborting process on rank 0 due to "
TIMEOUT = ABORT + "timeout - timeout watchdog detected operation timeout\n"
REMOTE = ABORT + "error - nccl hit async error: remote process exited or there was a network error\n"
CUDA = ABORT + "error - nccl hit async error: unhandled cuda error (run with NCCL_DEBUG=INFO for details)\n"
FAILED_WORK = ABORT + "error - timeout watchdog detected operation error\n"
QUERY = (
    LOG + "CUDA error during end event query: CUDA error: {}\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1\n"
)
ECC = QUERY.format("uncorrectable ECC error encountered") + FAILED_WORK
SYSTEM = ABORT + "error - NCCL Async Error: unhandled system error \nNCCL Last Error: {}\n"
THROWN = "terminate called after throwing an instance of 'c10::Error'\n  what():  {}\nframe #0: clone\n"
OLD_TIMEOUT = THROWN.format("Watchdog caught collective operation timeout: WorkNCCL(SeqNum=5) ran for 600001 ms")
OLD_MONITOR = "[F103] Terminating the process after attempting to dump debug info, due to {}.\n"
STACKS = 'Fatal Python error: Aborted\n\nThread 0x00007f (most recent call first):\n  File "train.py", line 7 in step\n'
REASONS = {
    "timeout": (TIMEOUT, "Network"),
    "timeout in a call": (ABORT + "timeout - collective operation timed out\n", "Network"),
    "remote error": (REMOTE, "Network"),
    "CUDA error": (CUDA, "DeviceError"),
    "invalid usage": (ABORT + "error - nccl hit async error: invalid usage\n", "CodeError"),
    "closed connection": (SYSTEM.format("socketProgress: Connection closed by remote peer node2<42830>"), "Network"),
    "system error": (SYSTEM.format(""), "DeviceError"),
    "ECC error": (ECC, "Hardware"),
    "illegal address": (QUERY.format("an illegal memory access was encountered") + FAILED_WORK, "CodeError"),
    "full device": (QUERY.format("out of memory") + FAILED_WORK, "OutOfMemory"),
    "no cause": (FAILED_WORK, "DeviceError"),
    "older timeout": (OLD_TIMEOUT, "Network"),
    "older ECC error": (THROWN.format("CUDA error: uncorrectable ECC error encountered"), "Hardware"),
    "older monitor": (OLD_MONITOR.format("collective timeout or exception"), "Network"),
    "gloo": (THROWN.format("[/gloo/transport/tcp/pair.cc:561] Connection closed by peer [10.0.0.1]:3"), "Network"),
}
EXITS = {
    "signal": (-signal.SIGABRT, ExitState.UNKNOWN, ""),
    "shell": (134, ExitState.UNKNOWN, "bash: line 1: 7 Aborted python train.py\n"),
    "shell with its own code": (3, ExitState.RUNNING, "training has failed\n"),
    "shell that succeeds": (0, ExitState.RUNNING, ""),
    "torchrun": (1, ExitState.UNKNOWN, torchrun_summary(-signal.SIGABRT)),
}


def classify(stderr: str, status: int = -signal.SIGABRT, state: int = ExitState.UNKNOWN) -> Failure:
    failure = classify_exit(RankExit(rank=0, local_rank=0, status=status, stderr=stderr, program_state=state))
    assert failure is not None
    return failure


@pytest.mark.parametrize("reason", REASONS)
def test_class(reason: str) -> None:
    printed, expected = REASONS[reason]
    for name, (status, state, ending) in EXITS.items():
        for before, after in (("", ""), ("", STACKS), (HANDLED, "step 8\n" + STACKS), ("", PEER_LOST + STACKS)):
            failure = classify(before + printed + after + ending, status, state)
            assert failure.failure_class == expected, (name, before, after)
            assert "[TC]" not in failure.message


def test_operator_recognizes_timeouts() -> None:
    matching = {name for name, (printed, _) in REASONS.items() if _TIMEOUT.search(classify(printed + STACKS).message)}
    assert matching >= {"timeout", "timeout in a call", "older timeout"}
    assert not matching & {"remote error", "closed connection", "ECC error", "full device"}


def test_shell_replaces_code_of_script_without_instrumentation() -> None:
    assert classify(REMOTE + STACKS, 1).failure_class == "Network"


def test_first_abort_is_the_cause() -> None:
    later = REMOTE.replace("[rank1]", "[rank0]")
    failure = classify(CUDA + STACKS + later + STACKS + torchrun_summary(-signal.SIGABRT), 1)
    assert failure.failure_class == "DeviceError" and failure.message.startswith("torchrun's rank 1: Aborting")


@pytest.mark.parametrize(
    ("printed", "root", "expected"),
    [
        pytest.param(BUG + REMOTE + STACKS, -signal.SIGABRT, "KeyError", id="a bug, and a peer that aborts"),
        pytest.param(HANDLED + REMOTE + STACKS, 1, "ModuleNotFoundError", id="a program that prints its own error"),
        pytest.param(ECC + STACKS + PEER_LOST, 1, "ECC error", id="an abort, and a peer that exits first"),
    ],
)
def test_torchrun_names_secondary_failure(printed: str, root: int, expected: str) -> None:
    assert expected in classify(printed + torchrun_summary(root), 1).message


def test_survived_abort_explains_nothing() -> None:
    assert classify(REMOTE + STACKS + BUG, 1).message == "KeyError: 'label'"
    assert classify(REMOTE, -signal.SIGKILL).failure_class == "Signal"


def test_other_abort_is_a_signal() -> None:
    failure = classify(THROWN.format("vector::_M_range_check") + STACKS)
    assert (failure.failure_class, failure.message) == ("Signal", "exit code 134 (SIGABRT): vector::_M_range_check")


@pytest.mark.parametrize("abort", [TIMEOUT, REMOTE])
def test_abort_during_teardown_does_not_hide_exception(abort: str) -> None:
    failure = classify(BUG + abort + STACKS)
    assert failure.failure_class == "Signal" and "KeyError" in failure.message


def test_abort_of_peer_does_not_hide_crash() -> None:
    printed = "free(): invalid pointer\n" + STACKS + REMOTE.replace("[rank1]", "[rank0]") + STACKS
    failure = classify(printed + torchrun_summary(-signal.SIGABRT), 1)
    assert failure.failure_class == "Signal" and failure.message.startswith("torchrun's rank 1: ")


def test_abort_of_helper_is_not_the_cause() -> None:
    helper = THROWN.format("bad jpeg") + STACKS
    assert classify(helper + PEER_LOST + torchrun_summary(1), 1).failure_class == "Network"
    assert classify(helper + torchrun_summary(1), 1).failure_class == "CodeError"
    assert classify(helper + REMOTE + STACKS).failure_class == "Network"


def test_log_line_may_interrupt_abort() -> None:
    printed = OLD_TIMEOUT.replace("\n  what", "\nstep 8\n  what")
    assert classify(printed + STACKS).failure_class == "Network"
