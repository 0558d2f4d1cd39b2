"""Tests finding the root cause in the stderr that torchrun shares with its ranks."""

from __future__ import annotations

import re
import signal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract.failures import FailureClass
from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit
from disttrain_runtime.agent.diagnosis.torchrun import find_first_failure
from support.fakes.rank_output import BUG, HANDLED, PEER_LOST, torchrun_summary

TIMED_OUT = """\
[rank0]: Traceback (most recent call last):
[rank0]:   File "/app/train.py", line 9, in <module>
[rank0]: RuntimeError: Application timeout caused pair closure
"""
CHAIN = """\
[rank0]: Traceback (most recent call last):
[rank0]:   File "/app/train.py", line 8, in <module>
[rank0]: StopIteration
[rank0]:
[rank0]: During handling of the above exception, another exception occurred:
[rank0]:
"""
CRASH = """\
Fatal Python error: Segmentation fault

Current thread 0x00007f2035de4b80 (most recent call first):
  File "/app/train.py", line 7 in <module>
"""
SYNTAX_ERROR = """\
  File "/app/train.py", line 1
    def f(:
          ^
SyntaxError: invalid syntax
"""


@pytest.mark.parametrize(
    ("printed", "root", "kind", "code", "message"),
    [
        pytest.param(BUG + PEER_LOST, 1, FailureClass.CODE, 1, "KeyError: 'label'", id="a bug"),
        pytest.param(
            BUG + PEER_LOST,
            -6,
            FailureClass.CODE,
            1,
            "KeyError: 'label'",
            id="a bug with a secondary failure as root cause",
        ),
        pytest.param(
            HANDLED + PEER_LOST, 1, FailureClass.NETWORK, 1, "RuntimeError: [/gloo/", id="another pod's fault"
        ),
        pytest.param(
            CHAIN + PEER_LOST, 1, FailureClass.NETWORK, 1, "RuntimeError: [/gloo/", id="while it handled something"
        ),
        pytest.param(TIMED_OUT, 1, FailureClass.NETWORK, 1, "RuntimeError: Application", id="after a timeout"),
        pytest.param(PEER_LOST, -9, FailureClass.SIGNAL, 137, "exit code 137 (SIGKILL)", id="a kill"),
        pytest.param(
            CRASH + PEER_LOST, -11, FailureClass.SIGNAL, 139, "exit code 139 (SIGSEGV): Segmentation", id="a crash"
        ),
        pytest.param("no data\n" + PEER_LOST, 3, FailureClass.CODE, 3, "exit code 3: no data", id="an exit code"),
        pytest.param(SYNTAX_ERROR * 2, 1, FailureClass.CODE, 1, "SyntaxError: invalid syntax", id="a syntax error"),
        pytest.param(
            "python: can't open file 'x.py'\n", 2, FailureClass.ENTRYPOINT, 64, "python: can't open", id="no file"
        ),
        pytest.param("", 1, FailureClass.CODE, 1, "exit code 1", id="no output"),
    ],
)
def test_first_failure_is_reported(printed: str, root: int, kind: FailureClass, code: int, message: str) -> None:
    failure = classify_exit(RankExit(rank=0, local_rank=0, status=1, stderr=printed + torchrun_summary(root)))
    assert failure and (failure.failure_class, failure.exit_code) == (kind, code)
    assert re.sub(r"^torchrun's rank \d: ", "", failure.message).startswith(message)


def test_oom_kill_under_torchrun() -> None:
    failure = classify_exit(
        RankExit(rank=0, local_rank=0, status=1, stderr=PEER_LOST + torchrun_summary(-signal.SIGKILL), oom_kills=1)
    )
    assert failure and failure.failure_class is FailureClass.OOM


def test_message_names_failed_rank() -> None:
    """The agent itself knows only the first rank of the pod."""
    failure = classify_exit(RankExit(rank=0, local_rank=0, status=1, stderr=BUG + PEER_LOST + torchrun_summary(1)))
    assert failure and failure.message == "torchrun's rank 1: KeyError: 'label'"


def test_recorded_traceback_is_not_later_failure() -> None:
    """The summary looks like this for a script whose `main` is decorated with `@record`."""
    recorded = (
        "  traceback : Traceback (most recent call last):\n"
        "    File \"/app/train.py\", line 6, in main\n  KeyError: 'label'\n  \n"
    )
    summary = torchrun_summary(1).replace(
        "  traceback : To enable traceback see: https://pytorch.org/docs/stable/elastic/errors.html\n", recorded
    )
    assert recorded in summary
    for printed, kind in ((BUG + PEER_LOST, FailureClass.CODE), (PEER_LOST, FailureClass.NETWORK)):
        failure = classify_exit(RankExit(rank=0, local_rank=0, status=1, stderr=printed + summary))
        assert failure and failure.failure_class is kind and "=====" not in failure.message


def test_later_failure_takes_precedence() -> None:
    later = 'Traceback (most recent call last):\n  File "/app/train.py", line 2, in <module>\nValueError: later\n'
    for status in (1, 3):
        failure = classify_exit(RankExit(rank=0, local_rank=0, status=status, stderr=BUG + torchrun_summary(1) + later))
        assert failure and (failure.exit_code, failure.message) == (status, "ValueError: later")


def test_output_without_torchrun() -> None:
    assert find_first_failure(BUG) is None and find_first_failure("") is None


@given(st.text(max_size=200))
def test_arbitrary_text_does_not_raise(text: str) -> None:
    find_first_failure(text + torchrun_summary(1))
    find_first_failure(torchrun_summary(1) + text)
