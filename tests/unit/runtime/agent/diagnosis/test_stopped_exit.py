"""A rank that the agent stops while its own exception ends it has failed by that exception."""

import signal

import pytest

from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit

TRACEBACK = """\
[rank0]: Traceback (most recent call last):
[rank0]:   File "t.py", line 3, in <module>
[rank0]: KeyError: 1
"""


@pytest.mark.parametrize(("later", "kind"), [("", "CodeError"), ("it was only logged\n", "Signal")])
def test_uncaught_exception_outranks_sigterm(later, kind):
    rank_exit = RankExit(rank=0, local_rank=0, status=-signal.SIGTERM, stderr=TRACEBACK + later, signalled=True)
    assert classify_exit(rank_exit).failure_class == kind
