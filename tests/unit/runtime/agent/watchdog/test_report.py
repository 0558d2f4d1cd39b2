"""Tests what the watchdog concludes from a stack."""

from __future__ import annotations

import pytest

from disttrain_contract.stall import Phase, Severity, Stall
from disttrain_runtime.agent.watchdog.report import add_stack, is_in_send_or_receive


@pytest.mark.parametrize(
    ("frame", "expected"),
    [
        ('  File "/lib/torch/distributed/pipelining/schedules.py", line 9 in _wait_batch_p2p', True),
        ('  File "/lib/disttrain_runtime/task/strategies/parallel/pipeline/prefetch.py", line 9 in wait', True),
        ("    recv (torch/distributed/distributed_c10d.py:9)", True),
        ('  File "/lib/multiprocessing/connection.py", line 9 in recv', False),
        ('  File "/lib/torch/distributed/pipelining/stage.py", line 9 in forward_one_chunk', False),
    ],
)
def test_wait_for_one_peer_is_recognized(frame: str, expected: bool) -> None:
    assert is_in_send_or_receive(f"Stack (most recent call first):\n{frame}") == expected


STALL = Stall(step=7, phase=Phase.BETWEEN_STEPS, seconds=120.0, observed=True, rank=0)
LIB = "/usr/lib/python3.12"


def make_stack(*files: str) -> str:
    return "\n".join(["Stack (most recent call first):", *(f'  File "{file}", line 9 in f' for file in files)])


@pytest.mark.parametrize(
    ("files", "location"),
    [
        ((f"{LIB}/threading.py", "/a/data.py", f"{LIB}/site-packages/trainer.py", "/a/train.py"), "data.py:9"),
        ((f"{LIB}/queue.py", f"{LIB}/site-packages/dataloader.py", "/b/train.py"), "train.py:9 > dataloader.py:9"),
        ((f"{LIB}/site-packages/app.py", "/opt/disttrain_runtime/worker.py"), "app.py:9"),
    ],
)
def test_location_of_pause(files: tuple[str, ...], location: str) -> None:
    assert add_stack(STALL, {0: make_stack(*files)}).location == location


def test_dead_mount_has_no_location() -> None:
    stall = add_stack(STALL, {0: "no Python stack: state D"}, is_blocked=True)
    assert not stall.location and "state D" in stall.message


def test_debugger_in_any_rank_only_warns() -> None:
    stacks = {0: make_stack("train.py"), 1: make_stack(f"{LIB}/pdb.py", "train.py")}
    assert add_stack(STALL, stacks).severity is Severity.WARNING
