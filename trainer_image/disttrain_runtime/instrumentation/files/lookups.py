"""Records which paths a script looks for and how it writes them, in a pod that shares only a bucket with the others.

    rows = [read(path) for path in parts if os.path.exists(path)]  # Silently lacks the parts of other pods.

inotify shows the agent what was read, but neither a test for a missing file nor the mode of a write. The ranks append
those to a file, and `optional.bucket.missed_files` compares them with what the other pods have written.
"""

from __future__ import annotations

import glob
import json
import linecache
import os
import pathlib
import re
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from types import FrameType
from typing import Any, Literal

from disttrain_contract import env, paths
from disttrain_runtime.rank.features import is_enabled
from disttrain_runtime.rank.script_calls import is_script_call
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, replace_copies
from disttrain_runtime.system.user_code import is_user_frame

LOG = f"{paths.TRANSFERS}/lookups.jsonl"
Kind = Literal["missing", "listed", "matched", "replaced", "updated"]
"""`matched` has a pattern in place of a path. A write has either `replaced` all contents, or `updated` them."""
MAX_RECORDS_PER_LINE = 1000
"""A line that has caused this many records, as in a scan of the data, gets only one more each second."""
_MAX_WRITES = 100_000
_WRAPPERS = frozenset({__name__, "disttrain_runtime.system.patching", "disttrain_runtime.instrumentation.files.probes"})
_SEARCHES = frozenset({"glob", "rglob", "_iglob", "_select_from", "_iterate_directories", "rmtree", "_rmtree_safe_fd"})
"""The functions of the standard library whose caller does not get to see a whole listing."""
_RANK_TEST = re.compile(r"\band\b.*(rank|main|master|zero)|\n\s*if .*(rank|main|master|zero)", re.IGNORECASE)

_TESTS = Patch("os:{stat, access, listdir, scandir}", feature=Feature.FILE_LOOKUPS, scope=Scope.PARENT)
_GLOB = Patch("glob:iglob", feature=Feature.FILE_LOOKUPS, scope=Scope.PARENT)
_PATH_GLOB = Patch("pathlib:Path.{glob, rglob}", feature=Feature.FILE_LOOKUPS, scope=Scope.PARENT)

_roots: tuple[str, ...] = ()
"""The names of the job's directory, or nothing if this process keeps no records."""
_written: set[tuple[str, str]] = set()
_counts: Counter[tuple[str, int]] = Counter()
_recorded_at: dict[tuple[str, int], float] = {}


def install() -> None:
    """Begin to record if the job has several pods and no volume. `calls` reports the files that are opened."""
    global _roots
    job_dir = os.environ.get(env.JOB_DIR)
    if _roots or not job_dir or not env.has_private_job_dir(os.environ) or not is_enabled(Feature.FILE_LOOKUPS):
        return
    root = job_dir.removesuffix(env.run_from_json(os.environ[env.RUN]).stage)
    _roots = tuple(f"{name.rstrip('/')}/" for name in (root, os.path.realpath(root)))
    handlers: dict[str, Handler] = {"stat": _stat, "access": _access, "listdir": _list, "scandir": _list}
    # In Python 3.10, pathlib has its own references.
    for owner in filter(None, [os, vars(pathlib).get("_normal_accessor")]):
        for name in filter(lambda name: hasattr(owner, name), handlers):
            _TESTS.install(handlers[name], owner=owner, name=name)
    replace_copies(_GLOB.install(_match))
    _PATH_GLOB.install(_match_below, name="glob")
    _PATH_GLOB.install(_match_anywhere_below, name="rglob")


def note_write(file: object, kind: Kind) -> None:
    """Record the first write of this kind to a file."""
    if (name := _get_name(file)) and (kind, name) not in _written and len(_written) < _MAX_WRITES:
        _written.add((kind, name))
        _append(kind, name)


def note_missing_file(file: object, caller: FrameType, wrappers: str) -> None:
    """Record that a file could not be opened, which the script may ignore. See `is_script_call` for the arguments."""
    if (name := _get_name(file)) and is_script_call(caller, wrappers):
        frame: FrameType | None = caller
        while frame is not None and not is_user_frame(frame):
            frame = frame.f_back
        _record("missing", name, frame)


def _stat(original: Handler, /, path: Any, **options: Any) -> Any:
    try:
        return original(path, **options)
    except FileNotFoundError:
        if options.get("dir_fd") is None:
            _note("missing", path)
        raise


def _access(original: Handler, /, path: Any, *args: Any, **options: Any) -> Any:
    if not (is_allowed := original(path, *args, **options)) and options.get("dir_fd") is None:
        _note("missing", path)
    return is_allowed


def _list(original: Handler, /, path: Any = None) -> Any:
    try:
        entries = original(path)
    except FileNotFoundError:
        _note("missing", path)
        raise
    _note("listed", path or os.curdir)
    return entries


def _match(original: Handler, /, pathname: Any, **options: Any) -> Any:
    with suppress(TypeError):
        _note("matched", os.path.join(options.get("root_dir") or "", pathname))  # noqa: PTH118 - it keeps the pattern
    return original(pathname, **options)


def _match_below(original: Handler, folder: pathlib.Path, /, pattern: Any, **options: Any) -> Any:
    _note("matched", f"{glob.escape(str(folder))}/{pattern}")
    return original(folder, pattern, **options)


def _match_anywhere_below(original: Handler, folder: pathlib.Path, /, pattern: Any, **options: Any) -> Any:
    _note("matched", f"{glob.escape(str(folder))}/**/{pattern}")
    return original(folder, pattern, **options)


def _note(kind: Kind, path: object) -> None:
    """Record a lookup of the script itself. Frameworks test for files on all ranks, and use only one rank's answer."""
    if (name := _get_name(path)) is None:
        return
    for frame in _list_frames():
        module = str(frame.f_globals.get("__name__"))
        if module in _WRAPPERS:
            continue
        if module.partition(".")[0] not in sys.stdlib_module_names or module == "__main__":
            _record(kind, name, frame if is_user_frame(frame) else None)
            return
        if kind != "matched" and frame.f_code.co_name in _SEARCHES:
            return


def _list_frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def _record(kind: Kind, name: str, frame: FrameType | None) -> None:
    if frame is None or _is_for_rank_zero(frame):
        return
    line, now = (frame.f_code.co_filename, frame.f_lineno), time.monotonic()
    _counts[line] += 1
    if _counts[line] <= MAX_RECORDS_PER_LINE or now - _recorded_at[line] > 1:
        _recorded_at[line] = now
        _append(kind, name)


def _is_for_rank_zero(frame: FrameType) -> bool:
    """Return whether this rank ignores the answer, as in `if os.path.exists(old) and rank == 0`."""
    if os.environ.get("RANK", "0") == "0":
        return False
    line, following = (linecache.getline(frame.f_code.co_filename, frame.f_lineno + offset) for offset in (0, 1))
    return line.lstrip().startswith("if ") and _RANK_TEST.search(line + following) is not None


def _get_name(path: object) -> str | None:
    """Return a path relative to the job's directory, or None if it is outside. This uses no wrapped function."""
    if _roots and isinstance(path, str | bytes | os.PathLike):
        with suppress(OSError, TypeError):
            absolute = os.path.abspath(os.fsdecode(path)) + "/"  # noqa: PTH100
            return next((absolute.removeprefix(root).rstrip("/") for root in _roots if absolute.startswith(root)), None)
    return None


def _append(kind: Kind, name: str) -> None:
    import posix  # The functions of `os` may be wrapped.

    with suppress(OSError):
        fd = posix.open(_roots[0] + LOG, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        try:
            os.write(fd, json.dumps([kind, name, time.time_ns()]).encode() + b"\n")
        finally:
            os.close(fd)
