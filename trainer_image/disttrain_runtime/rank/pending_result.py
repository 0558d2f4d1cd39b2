"""Lets a script go on while the last checkpoint of its training is committed, without being able to miss it.

The script waits for that commit wherever it could lose the checkpoint or see it half written: before its process ends
or is replaced, before it starts a command, before it looks into the folder of the checkpoints, and before it trains
again. A process that is killed meanwhile continues from the last snapshot, which stays until the commit.
"""

from __future__ import annotations

import inspect
import os
import subprocess
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from disttrain_contract.stall import Phase
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_EXITS = Patch("os:{_exit, execv, execve}", feature=Feature.RECOVERY, scope=Scope.PARENT)
_COMMANDS = Patch("{os:system, subprocess:Popen.__init__}", feature=Feature.RECOVERY, scope=Scope.PARENT)
_LOOKUPS = Patch("os:{stat, listdir, scandir}", feature=Feature.RECOVERY, scope=Scope.PARENT)


@dataclass(frozen=True, slots=True)
class _Pending:
    thread: threading.Thread
    heartbeat: Heartbeat
    pid: int


_pending: _Pending | None = None


def start_commit(commit: Callable[[], None], checkpoints: Path, heartbeat: Heartbeat) -> None:
    """Run `commit` in a thread. Call this from the main thread, after `wait_for_commit`.

    Args:
        commit: Returns when the checkpoint is committed or has failed.
        checkpoints: The folder whose contents change until then.
        heartbeat: The page of this rank.
    """
    global _pending
    patches = ExitStack()

    def run() -> None:
        with patches:
            commit()

    if _pending is None:
        # This runs before the handlers of `atexit`, and also in a child of multiprocessing, which skips those.
        threading._register_atexit(wait_for_commit)  # type: ignore[attr-defined]
    for name in ("_exit", "execv", "execve"):
        replacement = _EXITS.install(_wait_before_exit, name=name)
        replacement.replace_copies(partial(_is_same_function, replacement.original))  # As in `from os import _exit`.
        patches.enter_context(replacement)
    patches.enter_context(_COMMANDS.install(_wait_before_command, owner=os, name="system"))
    patches.enter_context(_COMMANDS.install(_wait_before_command, owner=subprocess.Popen, name="__init__"))
    folder = checkpoints.resolve()
    for name in ("stat", "listdir", "scandir"):
        patches.enter_context(_LOOKUPS.install(partial(_wait_before_lookup, folder), name=name))
    _pending = _Pending(threading.Thread(target=run, name="disttrain-result"), heartbeat, os.getpid())
    _pending.thread.start()


def wait_for_commit() -> None:
    """Wait for the last `start_commit` of this process, if there is one."""
    pending = _pending
    if pending is None or pending.pid != os.getpid():
        return
    if not pending.thread.is_alive() or pending.thread is threading.current_thread():
        return
    phase = pending.heartbeat.phase
    pending.heartbeat.enter(Phase.SAVING)  # In any other phase, the wait could count as a hang.
    pending.thread.join()
    pending.heartbeat.enter(phase)


def _is_same_function(original: Handler, _: str, value: object) -> bool:
    return value is original or value is inspect.unwrap(original)  # Another patch may have wrapped it already.


def _wait_before_exit(original: Handler, /, *args: Any, **kwargs: Any) -> Any:
    wait_for_commit()
    return original(*args, **kwargs)


def _wait_before_command(original: Handler, /, *args: Any, **kwargs: Any) -> Any:
    if _is_main_thread():
        wait_for_commit()
    return original(*args, **kwargs)


def _wait_before_lookup(folder: Path, original: Handler, /, *args: Any, **kwargs: Any) -> Any:
    if _is_main_thread() and _is_inside(args[0] if args else kwargs.get("path", "."), folder):
        wait_for_commit()
    return original(*args, **kwargs)


def _is_main_thread() -> bool:
    """Return whether this is the script's thread. The commit itself needs several others, which must not wait."""
    return threading.get_ident() == threading.main_thread().ident


def _is_inside(path: Any, folder: Path) -> bool:
    with suppress(OSError, TypeError, ValueError):  # The original function reports a wrong argument.
        if isinstance(path, int):  # `shutil.rmtree` lists descriptors.
            path = f"/proc/self/fd/{path}"
        return Path(os.path.realpath(os.fsdecode(path))).is_relative_to(folder)  # `resolve` would call `os.stat`.
    return False
