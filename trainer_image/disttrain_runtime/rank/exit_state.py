"""Lets the agent notice that a training process has crashed although its shell exits with code 0.

`python train.py | tee log`, or a script that ends with `echo done`, hides the program's exit code. A process that a
shell has started therefore records in its heartbeat page that it is running, and how it has ended.

Every rank also records a regular end, because its connections close before the agent sees its exit.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import WeakSet

from disttrain_runtime.rank.features import is_enabled
from disttrain_runtime.rank.heartbeat import ExitState, Heartbeat
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_SHELLS = frozenset({"sh", "bash", "dash", "ash", "zsh"})

_EXIT = Patch("os:_exit", feature=Feature.EXIT_DETECTION, scope=Scope.PROCESS)


def record_exit_state(heartbeat: Heartbeat, *, is_rank: bool) -> None:
    """Record this process's end. A failure counts only below a shell, since a pool may kill a process on purpose.

    Args:
        heartbeat: The page of the rank.
        is_rank: False for a process that the rank has started, whose end need not be the end of the program.
    """
    is_below_shell = is_enabled(Feature.EXIT_DETECTION) and _is_child_of_shell()
    if not is_below_shell and not is_rank:
        return
    pid = os.getpid()

    def record(*, has_failed: bool) -> None:
        if os.getpid() == pid and (is_below_shell or not has_failed):  # A forked child shares the page.
            heartbeat.set_exit_state(ExitState.FAILED if has_failed else ExitState.ENDED)

    def record_and_exit(exit_now: Handler, status: int) -> None:
        record(has_failed=status != 0)
        exit_now(status)

    atexit.register(lambda: record(has_failed=hasattr(sys, "last_value")))  # An uncaught exception sets it.
    if is_below_shell:
        heartbeat.set_exit_state(ExitState.RUNNING)
        _EXIT.install(record_and_exit)


def _is_child_of_shell() -> bool:
    try:  # The process name would be the shell script's.
        return Path(f"/proc/{os.getppid()}/exe").readlink().name in _SHELLS
    except OSError:
        return False


_writers: WeakSet[Any] = WeakSet()


def flush_at_restart(writer: Any) -> None:
    """Have `flush_writers` call the `flush` of this object, for as long as it exists."""
    _writers.add(writer)


def flush_writers() -> None:
    """Write the data that logs and trackers still hold, because a restart runs no exit handlers."""
    loggers = list(logging.root.manager.loggerDict.values())
    handlers = (handler for each in loggers for handler in getattr(each, "handlers", ()))
    buffering = [handler for handler in handlers if getattr(handler, "flushOnClose", False)]  # As `MemoryHandler` has.
    for writer in (*_writers, *buffering, *logging.root.handlers, sys.stdout, sys.stderr):
        with suppress(Exception):
            writer.flush()
