"""torchrun's ranks print into one stderr: the bug, its victims, and torchrun itself."""

from __future__ import annotations

import re
import signal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract.failures import FailureClass
from disttrain_runtime.agent.diagnose import Death, diagnose
from disttrain_runtime.agent.torchrun import first_death

BUG = """\
[rank1]: Traceback (most recent call last):
[rank1]:   File "/app/train.py", line 6, in <module>
[rank1]: KeyError: 'label'
"""
VICTIM = """\
[rank0]: Traceback (most recent call last):
[rank0]:   File "/app/train.py", line 9, in <module>
[rank0]: RuntimeError: [/gloo/transport/tcp/pair.cc:561] Connection closed by peer [127.0.0.1]:33498.
"""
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
HANDLED = """\
Traceback (most recent call last):
  File "/app/train.py", line 2, in <module>
ModuleNotFoundError: No module named 'flash_attn'
"""
NOT_PYTHON = """\
  File "/app/train.py", line 1
    def f(:
          ^
SyntaxError: invalid syntax
"""


def torchrun(exit_code: int) -> str:
    """Its own words, as torch 2 prints them."""
    return f"""\
W1221 14:15:37.743000 27139 torch/distributed/elastic/multiprocessing/api.py:1028] Sending process 27372 closing signal SIGTERM
E1221 14:15:38.214000 27139 torch/distributed/elastic/multiprocessing/api.py:1002] failed (exitcode: {exit_code}) local_rank: 1
Traceback (most recent call last):
  File "/lib/torch/distributed/launcher/api.py", line 386, in launch_agent
    raise ChildFailedError(
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:\x20
============================================================
train.py FAILED
------------------------------------------------------------
Failures:
[1]:
  rank      : 0 (local_rank: 0)
  exitcode  : -15 (pid: 27372)  (SIGTERM)
------------------------------------------------------------
Root Cause (first observed failure):
[0]:
  rank      : 1 (local_rank: 1)
  exitcode  : {exit_code} (pid: 27373)
  traceback : To enable traceback see: https://pytorch.org/docs/stable/elastic/errors.html
============================================================
"""


@pytest.mark.parametrize(
    ("printed", "root", "kind", "code", "message"),
    [
        pytest.param(BUG + VICTIM, 1, FailureClass.CODE, 1, "KeyError: 'label'", id="a bug"),
        pytest.param(
            BUG + VICTIM, -6, FailureClass.CODE, 1, "KeyError: 'label'", id="a bug, and a victim that was named"
        ),
        pytest.param(HANDLED + VICTIM, 1, FailureClass.NETWORK, 1, "RuntimeError: [/gloo/", id="another pod's fault"),
        pytest.param(
            CHAIN + VICTIM, 1, FailureClass.NETWORK, 1, "RuntimeError: [/gloo/", id="while it handled something"
        ),
        pytest.param(TIMED_OUT, 1, FailureClass.NETWORK, 1, "RuntimeError: Application", id="after a timeout"),
        pytest.param(VICTIM, -9, FailureClass.SIGNAL, 137, "exit code 137 (SIGKILL)", id="a kill"),
        pytest.param(
            CRASH + VICTIM, -11, FailureClass.SIGNAL, 139, "exit code 139 (SIGSEGV): Segmentation", id="a crash"
        ),
        pytest.param("no data\n" + VICTIM, 3, FailureClass.CODE, 3, "exit code 3: no data", id="an exit code"),
        pytest.param(NOT_PYTHON * 2, 1, FailureClass.CODE, 1, "SyntaxError: invalid syntax", id="not Python"),
        pytest.param(
            "python: can't open file 'x.py'\n", 2, FailureClass.ENTRYPOINT, 64, "python: can't open", id="no file"
        ),
        pytest.param("", 1, FailureClass.CODE, 1, "exit code 1", id="not a word"),
    ],
)
def test_the_first_to_die_is_told_of(printed: str, root: int, kind: FailureClass, code: int, message: str) -> None:
    failure = diagnose(Death(rank=0, local_rank=0, status=1, stderr=printed + torchrun(root)))
    assert failure and (failure.failure_class, failure.exit_code) == (kind, code)
    assert re.sub(r"^torchrun's rank \d: ", "", failure.message).startswith(message)


def test_a_rank_that_the_kernel_took_for_memory_is_known_behind_torchrun_too() -> None:
    failure = diagnose(Death(rank=0, local_rank=0, status=1, stderr=VICTIM + torchrun(-signal.SIGKILL), oom_kills=1))
    assert failure and failure.failure_class is FailureClass.OOM


def test_the_rank_is_named_that_torchrun_has_started() -> None:
    """Ours is the first of the pod, whoever it was."""
    failure = diagnose(Death(rank=0, local_rank=0, status=1, stderr=BUG + VICTIM + torchrun(1)))
    assert failure and failure.message == "torchrun's rank 1: KeyError: 'label'"


def test_a_traceback_that_torchrun_has_recorded_is_no_later_one() -> None:
    """Of a script whose `main` has torch's @record."""
    recorded = "  traceback : Traceback (most recent call last):\n    File \"/app/train.py\", line 6, in main\n  KeyError: 'label'\n  \n"
    told = torchrun(1).replace(
        "  traceback : To enable traceback see: https://pytorch.org/docs/stable/elastic/errors.html\n", recorded
    )
    assert recorded in told
    for printed, kind in ((BUG + VICTIM, FailureClass.CODE), (VICTIM, FailureClass.NETWORK)):
        failure = diagnose(Death(rank=0, local_rank=0, status=1, stderr=printed + told))
        assert failure and failure.failure_class is kind and "=====" not in failure.message


def test_a_torchrun_that_a_script_has_got_over_hides_nothing_that_comes_later() -> None:
    later = 'Traceback (most recent call last):\n  File "/app/train.py", line 2, in <module>\nValueError: later\n'
    for status in (1, 3):
        failure = diagnose(Death(rank=0, local_rank=0, status=status, stderr=BUG + torchrun(1) + later))
        assert failure and (failure.exit_code, failure.message) == (status, "ValueError: later")


def test_a_program_without_torchrun_is_its_own_first_death() -> None:
    assert first_death(BUG) is None and first_death("") is None


@given(st.text(max_size=200))
def test_no_text_breaks_it(text: str) -> None:
    first_death(text + torchrun(1))
    first_death(torchrun(1) + text)
