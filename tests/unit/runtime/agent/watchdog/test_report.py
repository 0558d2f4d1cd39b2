"""Tests what the watchdog concludes from a stack."""

from __future__ import annotations

import pytest

from disttrain_runtime.agent.watchdog.report import is_in_send_or_receive


@pytest.mark.parametrize(
    ("frame", "expected"),
    [
        ('  File "/lib/torch/distributed/pipelining/schedules.py", line 9 in _wait_batch_p2p', True),
        ('  File "/lib/disttrain_runtime/strategies/parallel/pipeline/prefetch.py", line 9 in wait', True),
        ("    recv (torch/distributed/distributed_c10d.py:9)", True),
        ('  File "/lib/multiprocessing/connection.py", line 9 in recv', False),
        ('  File "/lib/torch/distributed/pipelining/stage.py", line 9 in forward_one_chunk', False),
    ],
)
def test_wait_for_one_peer_is_recognized(frame: str, expected: bool) -> None:
    assert is_in_send_or_receive(f"Stack (most recent call first):\n{frame}") == expected
