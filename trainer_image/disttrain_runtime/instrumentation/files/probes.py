"""Lets a set-up that insists on a new output folder accept the one that its own first start has created.

After a restart, this script would refuse its own folder:

    if os.path.exists(args.out):
        raise FileExistsError(f"{args.out} exists; choose another name")
    dist.barrier()
    os.makedirs(args.out, exist_ok=True)
    train(model, args.out)

No file is moved. A path appears to be missing only to a check that would end the script, and only if it was missing in
the first start.

Many programs run `if not exists(path): makedirs(path)` on every rank, which fails if another rank creates the folder in
between. Nothing may therefore be written from the answer of a check until the folder exists.
"""

from __future__ import annotations

import errno
import os
import pathlib
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, suppress
from itertools import islice
from types import FrameType
from typing import Any

from disttrain_runtime.instrumentation.files.refusals import handles_taken_name, is_refusal
from disttrain_runtime.instrumentation.set_up.record import SetUpRecord
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.rank.script_calls import forwards_calls
from disttrain_runtime.system.patching import Feature, Patch, Scope
from disttrain_runtime.system.user_code import is_user_frame

MAX_PATHS = 1024
_MAX_PATHS_PER_LINE = 16
_MAX_DEPTH = 3
"""How many functions may be between a check and the file system."""
_TARGET_VARIABLES = {("os", "makedirs"): "name", ("pathlib", "mkdir"): "self"}
"""The functions that create a folder with its parents, and the variable that holds the folder."""

_PROBES = Patch("os:{stat, listdir, scandir, mkdir}", feature=Feature.OUTPUT_FOLDERS, scope=Scope.PARENT)


class PathProbes:
    """Watches how the set-up tests for paths and creates folders, from its creation until `close`.

    Attributes:
        absent: The paths that were missing or empty.
        created: The new folders.
        requested: The folders that each function has asked for, whether they existed or not.
        inspected: The other folders that were listed, and the paths that were missing only in the first start.
    """

    def __init__(self, earlier: SetUpRecord, *, may_hide: bool, on_new_path: Callable[[], object]) -> None:
        """Start watching. `on_new_path` is called for a missing or new path that the script may refuse later."""
        self._on_new_path = on_new_path
        self._was_absent = set(earlier.absent)
        self._reusable = set(earlier.created if may_hide else ())
        self._callers = earlier.callers or ["main"]
        self._may_hide = may_hide
        self.absent: set[str] = set()
        self.created: set[str] = set()
        self.requested: dict[str, list[str]] = {}
        self.inspected: set[str] = set()
        self._tested: set[str] = set()
        self._refused: dict[str, Callable[[str], object]] = {}
        """The paths on which the set-up would fail, each with the test for that."""
        self._has_new_folders = False
        self._counts: dict[tuple[str, int], int] = {}
        patches = ExitStack()
        self.close = patches.close
        handlers: dict[str, Callable[..., Any]] = {
            "stat": self._stat, "listdir": self._list, "scandir": self._scan, "mkdir": self._create,
        }  # fmt: skip
        # In Python 3.10, pathlib has its own references.
        for owner in filter(None, [os, vars(pathlib).get("_normal_accessor")]):
            for name, handler in handlers.items():
                patches.enter_context(_PROBES.install(handler, owner=owner, name=name))

    def find_refused_path(self, cleared: Collection[str]) -> str | None:
        """Return a path on which this set-up would fail if it ran again now, given the folders that it removes."""
        for path, is_in_the_way in self._refused.items():
            with suppress(OSError):
                is_cleared = any(map(pathlib.Path(path).resolve().is_relative_to, cleared))
                if not is_cleared and is_in_the_way(path):
                    return path
        return None

    @guarded(Feature.OUTPUT_FOLDERS)
    def _note_refusal(self, path: str, is_in_the_way: Callable[[str], object]) -> None:
        frames = filter(is_user_frame, islice(_list_callers(), _MAX_DEPTH))
        if not self._may_hide and any(is_refusal(frame, self._callers) for frame in frames):
            self._refused[path] = is_in_the_way

    def _stat(self, original: Callable[..., Any], path: Any, **options: Any) -> Any:
        try:
            status = original(path, **options)
        except FileNotFoundError:
            name = _normalize(path, options)
            if not self._note(self.absent, name) or _is_creating_parent(name):
                raise
            # `exists(out) and listdir(out)` refuses only a folder with contents, but training will add some.
            self._note_refusal(name, os.path.lexists)
            self._tested.add(name)
            if str(pathlib.Path(name).parent) in self.created or _is_for_script():
                self._on_new_path()
            status = None
        if status is None:
            return original(path, **options)  # The first answer is out of date by now.
        if self._was_absent and self._is_hidden(_normalize(path, options)):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(path))
        return status

    def _list(self, original: Callable[..., Any], path: Any = None) -> Any:
        names = original(path)
        if self._note(self.inspected if names else self.absent, _normalize(path)) and not names:
            self._note_refusal(_normalize(path), original)
        return [] if self._is_hidden(_normalize(path)) else names

    def _scan(self, original: Callable[..., Any], path: Any = None) -> Any:
        entries = original(path)
        if self._note(self.inspected, name := _normalize(path)):
            with suppress(OSError), original(path) as others:
                self.absent.update(() if any(others) else [name])
            if name in self.absent:
                self._note_refusal(name, os.listdir)
        if self._is_hidden(name):
            entries.close()  # It then yields nothing.
        return entries

    @forwards_calls
    def _create(self, original: Callable[..., None], path: Any, *args: Any, **options: Any) -> None:
        try:
            original(path, *args, **options)
        except FileExistsError:
            self._note_request(name := _normalize(path, options))
            if name not in self._reusable:
                raise
        else:
            self._note_request(name := _normalize(path, options))
            self._has_new_folders |= self._note(self.created, name)
            if name in self.created and not self._has_tested(name) and _is_for_script() and _needs_new_folder(name):
                self._refused[name] = os.path.lexists
        finally:
            if self._has_new_folders and not _is_creating_parent(_normalize(path, options)):
                self._has_new_folders = False
                self._on_new_path()
        self._reusable.discard(name)

    def _has_tested(self, path: str) -> bool:
        """Return whether the set-up has found a path or a folder around it to be missing, and so may act on that."""
        return any(map(pathlib.Path(path).is_relative_to, self._tested))

    def _note(self, paths: set[str], path: str) -> bool:
        """Add a path of the script. The limit for each line keeps a scan of the data from using up the room."""
        if not path or len(paths) >= MAX_PATHS or (frame := next(_list_callers(), None)) is None:
            return False
        line = frame.f_code.co_filename, frame.f_lineno
        self._counts[line] = self._counts.get(line, 0) + 1
        if self._counts[line] <= _MAX_PATHS_PER_LINE:
            paths.add(path)
        return self._counts[line] <= _MAX_PATHS_PER_LINE

    def _note_request(self, path: str) -> None:
        if path and (frame := next(_list_callers(), None)) is not None:
            paths = self.requested.setdefault(f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}", [])
            # Whether the parents are asked for depends on whether they exist.
            paths[:] = [other for other in paths if not (path + os.sep).startswith(other + os.sep)]
            paths.extend([path] if len(paths) < MAX_PATHS else ())

    @guarded(Feature.OUTPUT_FOLDERS)
    def _is_hidden(self, path: str) -> bool:
        if path not in self._was_absent:
            return False
        self.inspected.add(path)
        return self._may_hide and any(is_refusal(frame, self._callers) for frame in islice(_list_callers(), _MAX_DEPTH))


def _normalize(path: Any, options: dict[str, Any] | None = None) -> str:
    if isinstance(path, str | bytes | os.PathLike) and (options or {}).get("dir_fd") is None:
        with suppress(OSError):
            return os.path.abspath(os.fsdecode(path))  # noqa: PTH100 - `resolve` would call the wrapped functions
    return ""


def _is_creating_parent(path: str) -> bool:
    """Return whether the standard library needs a path only as a parent of the folder that it is about to create."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and not is_user_frame(frame):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        variable = _TARGET_VARIABLES.get((package, frame.f_code.co_name))
        if path and variable and _normalize(frame.f_locals.get(variable)).startswith(path + os.sep):
            return True
        frame = frame.f_back
    return False


def _needs_new_folder(path: str) -> bool:
    """Return whether the script creates a folder without `exist_ok`."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and not is_user_frame(frame):
        if frame.f_locals.get("exist_ok") or frame.f_locals.get("dirs_exist_ok"):
            return False
        frame = frame.f_back
    return not _is_creating_parent(path) and not handles_taken_name()


def _is_for_script() -> bool:
    return is_user_frame(next(_list_callers()))


def _list_callers() -> Iterator[FrameType]:
    """Yield the frames outside the standard library, unless the call is for the runtime or for a temporary file."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and str(frame.f_globals.get("__name__")).startswith("disttrain_runtime."):
        is_wrapper = frame.f_code.co_name == "__call__"
        frame = frame.f_back
        if is_wrapper:
            break
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package in ("disttrain_runtime", "tempfile", "importlib", "linecache"):
            return
        if package == "__main__" or package not in sys.stdlib_module_names:
            yield frame
        frame = frame.f_back
