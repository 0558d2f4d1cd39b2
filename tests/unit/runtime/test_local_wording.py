"""Tests that the failures of a local run give no advice about images, pods or claims."""

from __future__ import annotations

import errno
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from disttrain_contract import env
from disttrain_contract.messages import Failure
from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit, classify_start_error
from disttrain_runtime.checkpoint.commit import describe_os_error
from disttrain_runtime.checkpoint.remote.store import to_store_error
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.system.versions import describe_old_torch

CLUSTER_TERMS = re.compile(r"(?i)image|kubectl|\bpod|\bclaim|container|resources\.limits|StorageClass")
TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 1, in <module>\n'


def describe(failure: Failure | None) -> str:
    assert failure is not None
    return f"{failure.failure_class}: {failure.message}"


def describe_exit(status: int, stderr: str = "", oom_kills: int = 0) -> str:
    return describe(classify_exit(RankExit(rank=0, local_rank=0, status=status, stderr=stderr, oom_kills=oom_kills)))


def describe_write(number: int) -> str:
    return describe_os_error(OSError(number, "failed"), Volume(Path("/missing")))


MESSAGES: dict[str, Callable[[], object]] = {
    "program": lambda: describe(classify_start_error(0, 0, "pyton", OSError(errno.ENOENT, "No such file"))),
    "processes": lambda: describe(classify_start_error(0, 0, "python", OSError(errno.EAGAIN, "Try again"))),
    "script": lambda: describe_exit(2, "python: can't open file 'trian.py': [Errno 2] No such file or directory"),
    "module": lambda: describe_exit(1, TRACEBACK + "ModuleNotFoundError: No module named 'peft'\n"),
    "permission": lambda: describe_exit(1, TRACEBACK + "PermissionError: [Errno 13] Permission denied: '/usr/out'\n"),
    "memory": lambda: describe_exit(-9, oom_kills=1),
    "torch": lambda: describe_old_torch("2.1.0", "recovery"),
    "remote": lambda: to_store_error(ImportError("obstore"), "s3://bucket"),
    "full": lambda: describe_write(errno.ENOSPC),
    "read-only": lambda: describe_write(errno.EROFS),
    "disk": lambda: describe_write(errno.EIO),
}


@pytest.mark.parametrize("name", MESSAGES)
def test_only_cluster_messages_use_cluster_terms(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(env.JOB_DIR, "/tmp")
    monkeypatch.setenv(env.IMAGE, "trainer:dev")
    assert CLUSTER_TERMS.search(str(MESSAGES[name]()))
    monkeypatch.setenv(env.IMAGE, env.LOCAL_IMAGE)
    assert not CLUSTER_TERMS.search(str(MESSAGES[name]()))
