"""Repeats a `torch.save` or a safetensors save that has found the job's volume full.

The job's older checkpoints are deleted first. If that is not enough, the save waits for room for a limited time, so
that the state stays in memory. This applies only to processes whose checkpoints the runtime manages. Before
all that, any process deletes the copies of the pods' caches.
"""

from __future__ import annotations

import errno
import gc
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TypeVar

from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint import space
from disttrain_runtime.checkpoint.volume import WRITING
from disttrain_runtime.errors import STAYED_FULL
from disttrain_runtime.rank.connection import get_connection
from disttrain_runtime.system.cache_copies import delete_cache_copies, find_job_dir_with_copies

T = TypeVar("T")


@dataclass(slots=True)
class _Owner:
    job_dir: Path
    make_room: Callable[[], object]
    report: Callable[[str], str]
    pid: int = field(default_factory=os.getpid)
    has_given_up: bool = False
    """A script that catches the error and trains on does not wait again at each save."""


_owner: _Owner | None = None


def register(job_dir: Path, make_room: Callable[[], object], report: Callable[[str], str]) -> None:
    """Protect this process's saves to the volume of `job_dir`.

    Args:
        job_dir: The job's directory.
        make_room: Deletes the older checkpoints. Any thread may call it.
        report: Reports that the file of the given name waits for room, and returns the cause and the fix.
    """
    global _owner
    _owner = _Owner(job_dir, make_room, report)


def retry_without_caches(path: object, write: Callable[[], T], reset: Callable[[], object]) -> T:
    """Call `write`, and once more if the copies of the caches may have taken its room. See `retry_when_full`."""
    try:
        return write()
    except Exception as error:
        file = Path(os.fsdecode(path)) if isinstance(path, str | os.PathLike) else None
        if file is None or (job_dir := find_job_dir_with_copies(file)) is None:
            raise
        if _is_volume_full(error, file, job_dir):
            delete_cache_copies(job_dir)
        elif type(error) is not RuntimeError:  # torch omits the cause, and another process may have made room since.
            raise
    gc.collect()  # The failed writer must not flush into the next attempt's file.
    with suppress(OSError):
        reset()
    return write()


def retry_when_full(path: object, write: Callable[[], T], reset: Callable[[], object] = lambda: None) -> T:
    """Call `write`, which writes to `path`, until it has room.

    `reset` discards the data that a failed call has written.
    """
    write = partial(retry_without_caches, path, write, reset)
    owner = _owner
    if owner is None or owner.pid != os.getpid() or not isinstance(path, str | os.PathLike):
        return write()
    name = os.fsdecode(path)
    deadline = None
    while True:
        try:
            if deadline is not None:
                reset()
            return write()
        except Exception as error:
            if not _is_volume_full(error, Path(name), owner.job_dir):
                raise
            if deadline is not None and WRITING in name:  # Training does not wait for an additional checkpoint.
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from error
            if deadline is not None and (owner.has_given_up or time.monotonic() >= deadline):
                owner.has_given_up = True
                message = f"{STAYED_FULL}, so {name} could not be saved: {owner.report(name)}"
                raise (OSError(error.errno, message) if isinstance(error, OSError) else type(error)(message)) from error
        with _enter_saving_phase():
            gc.collect()  # The failed writer must not flush into the next attempt's file.
            with suppress(OSError):
                reset()
            owner.make_room()
            if deadline is None:
                deadline = time.monotonic() + space.get_wait_seconds()
            else:
                owner.report(name)
                time.sleep(space.RETRY_SECONDS)


def _is_volume_full(error: Exception, path: Path, job_dir: Path) -> bool:
    with suppress(OSError):
        if path.resolve().parent.stat().st_dev == job_dir.stat().st_dev:
            is_named = any(os.strerror(number) in f"{error} {error.__context__}" for number in space.FULL_ERRNOS)
            return is_named or (type(error) is RuntimeError and space.is_full(job_dir))  # torch omits the cause.
    return False


@contextmanager
def _enter_saving_phase() -> Iterator[None]:
    """Keep the time inside the block from counting as a hang."""
    with ExitStack() as stack:
        if (connection := get_connection()) is not None:
            stack.callback(connection.heartbeat.enter, connection.heartbeat.phase)
            connection.heartbeat.enter(Phase.SAVING)
        yield
