"""Wraps the functions with which a script changes files, and reports its calls to the tracker.

pathlib and shutil use these functions too. `open` is wrapped from the start, because the set-up opens logs, and the
others from the first training call on. Every operation happens when the script asks for it.
"""

from __future__ import annotations

import builtins
import io
import os
import pathlib
import re
import sys
from contextlib import suppress
from functools import cache, partial
from types import FrameType, ModuleType
from typing import Any

from disttrain_contract import paths
from disttrain_runtime.instrumentation.files import journal
from disttrain_runtime.instrumentation.rollback.restore import is_folder, is_table, list_tree
from disttrain_runtime.instrumentation.rollback.tracker import TRACKER, TrackerPhase
from disttrain_runtime.rank import script_files
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.system.user_code import is_user_frame
from disttrain_runtime.torch_compat.lazy import COMPILER_PREFIXES

_IGNORED_PATH = re.compile(
    rf"^/(dev/(?!shm/)|proc/|sys/)|/\.disttrain-|/__pycache__|/{paths.CHECKPOINTS}/{paths.CALL_PREFIX}\d+/"
)
_IGNORED_CALLERS = (
    *COMPILER_PREFIXES, "torch.hub.", "torch.utils.cpp_extension.", "triton.", "filelock.",
    "huggingface_hub.file_download.", "datasets.", "evaluate.module.", "wandb.", "mlflow.", "multiprocessing.util.",
)  # fmt: skip
"""They keep caches or records of their own, which do not go back with the state of training."""
_FORWARDERS = tuple(
    f"disttrain_runtime.{name}."
    for name in (
        "system.patching", "instrumentation.rollback.calls", "instrumentation.atomic_save", "checkpoint.script_saves",
        "recovery.collective_save", "verification.write_guard", "instrumentation.trackers.tensorboard",
        "instrumentation.files.folders._remove_tree", "integrations.lightning.files",
        "integrations.lightning.fit._save_script_checkpoint",
    )
)  # fmt: skip
"""The parts of the runtime that only pass a call on."""
_FRAMEWORKS = ("transformers.", "lightning.", "pytorch_lightning.")
_ACCESSOR = vars(pathlib).get("_normal_accessor")
"""In Python 3.10, pathlib has its own references."""

_OPEN = Patch("{builtins, io}:open", feature=Feature.FILE_ROLLBACK, scope=Scope.PARENT)
_CHANGES = Patch(
    "os:{open, mkdir, link, symlink, rename, replace, remove, unlink, rmdir}",
    feature=Feature.FILE_ROLLBACK,
    scope=Scope.PARENT,
    is_optional=True,
)
_TREES = Patch("shutil:{rmtree, move}", feature=Feature.FILE_ROLLBACK, scope=Scope.PARENT)
_NATIVE_WRITERS = Patch(
    "{torch.serialization:_open_zipfile_writer, safetensors.torch:serialize_file, safetensors.numpy:serialize_file, "
    "h5py._hl.files:make_fid}",
    feature=Feature.FILE_ROLLBACK,
    scope=Scope.PARENT,
    is_optional=True,
)
"""The common functions that write a file in native code, which raises no audit event."""


@cache
def install() -> None:
    """Follow the files of this process. A forked child gets the original functions."""
    for owner in filter(None, [builtins, io, _ACCESSOR]):
        _OPEN.install(_open, owner=owner)
    TRACKER.on_begin = partial(_wrap_changes, os.getpid())
    script_files.current = TRACKER


@cache
def _wrap_changes(pid: int) -> None:
    if os.getpid() != pid:
        return
    handlers: dict[str, Handler] = {
        "open": _open_descriptor, "mkdir": _create_folder, "link": _link, "symlink": _link, "rename": _rename,
        "replace": _rename, "remove": _remove, "unlink": _remove, "rmdir": _remove,
    }  # fmt: skip
    for name, handler in handlers.items():
        _CHANGES.install(handler, name=name).replace_copies()
        if _ACCESSOR is not None and name != "open":
            _CHANGES.install(handler, owner=_ACCESSOR, name=name)
    _TREES.install(_remove_tree, name="rmtree").replace_copies()
    _TREES.install(_move, name="move").replace_copies()
    for module, name in _NATIVE_WRITERS.list_functions():
        when_imported(module, partial(_wrap_writer, pid, name))


def _wrap_writer(pid: int, name: str, module: ModuleType) -> None:
    if os.getpid() == pid:
        is_in_place = not module.__name__.startswith("safetensors")  # It writes another file and renames it.
        _NATIVE_WRITERS.install(partial(_write_natively, is_in_place), owner=module, name=name)


def _is_for_script() -> bool:
    """Return whether the script has asked for this call. Trainer and Lightning can repeat their own saves."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        code = frame.f_code
        name = f"{frame.f_globals.get('__name__')}.{code.co_name}."
        package = name.partition(".")[0]
        if package == "disttrain_runtime":
            if not name.startswith(_FORWARDERS):
                return name.startswith(("disttrain_runtime.agent.", "disttrain_runtime.instrumentation.loops."))
        elif is_user_frame(frame):
            return True
        elif name.startswith(_IGNORED_CALLERS):
            return False
        elif package.startswith("tensorboard") or (code.co_name[:3] == "on_" and not name.startswith(_FRAMEWORKS)):
            return True  # The second is the callback of an installed package.
        frame = frame.f_back
    return True


def _resolve(file: object, directory_fd: int | None = None, *, follows_link: bool = False) -> str:
    """Return the real path of one of the script's files, or else an empty string."""
    if not isinstance(file, str | bytes | os.PathLike) or not _is_for_script() or _IGNORED_PATH.search(str(file)):
        return ""
    if directory_fd is None and not follows_link:
        directory_fd = -1
    path = journal.resolve_path(file, directory_fd) or ""
    return "" if _IGNORED_PATH.search(path) else path


def _resolve_in_call(file: object, directory_fd: int | None = None, *, follows_link: bool = False) -> str:
    is_active = TRACKER.phase is not TrackerPhase.OUTSIDE or TRACKER.mark.missing
    return _resolve(file, directory_fd, follows_link=follows_link) if is_active else ""


def _prepare_write(path: str, *, is_exclusive: bool, is_in_place: bool = True) -> None:
    if is_exclusive:
        TRACKER.clear_path(path)
    if not (is_exclusive and os.path.lexists(path)):  # Otherwise the call fails.
        is_needed = TRACKER.phase is TrackerPhase.SEEKING  # No repeated step would create it again.
        TRACKER.record(path, None if is_needed else "exclusive" if is_exclusive else "absent", is_in_place=is_in_place)


def _is_excused(path: str) -> bool:
    """Return whether a path is missing only because the script runs this operation for the second time."""
    is_repeated = path in TRACKER.mark.missing or TRACKER.phase is TrackerPhase.SEEKING
    return bool(path) and is_repeated and not os.path.lexists(path)


def _read_size(path: str) -> int:
    with suppress(OSError):
        return os.lstat(path).st_size
    return 0


def _open(original: Handler, /, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
    # With an opener, as in tempfile, the name need not denote the file.
    is_write = isinstance(mode, str) and "r" not in mode and kwargs.get("opener") is None
    if not is_write or not (path := _resolve(file, follows_link=True)):
        return original(file, mode, *args, **kwargs)
    is_log = "b" not in mode or "a" in mode or is_table(path) or path.endswith((".log", ".txt"))
    if path in TRACKER.closed_logs:  # The script opens it when it first needs it.
        TRACKER.closed_logs.discard(path)
        mode = re.sub("[wx]", "a", mode)
    if is_log:
        TRACKER.prepare_log(path, is_emptied="w" in mode)
    if "a" in mode:
        TRACKER.record_append(path)
    else:
        _prepare_write(path, is_exclusive="x" in mode)
    stream = original(file, mode, *args, **kwargs)
    TRACKER.note_result(path, exists=True)
    if is_log:
        with suppress(TypeError):  # The script may have replaced `open` too.
            TRACKER.streams.add(stream)
    return stream


def _open_descriptor(original: Handler, /, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
    name = _resolve_in_call(path, kwargs.get("dir_fd"), follows_link=True) if flags & os.O_CREAT else ""
    if name and (flags & (os.O_EXCL | os.O_TRUNC) or not (flags & os.O_APPEND or os.path.lexists(name))):
        _prepare_write(name, is_exclusive=bool(flags & os.O_EXCL))
    descriptor = original(path, flags, *args, **kwargs)
    if name and sys._getframe(2).f_globals.get("__name__") != "tempfile":  # It removes files with its own reference.
        TRACKER.note_result(name, exists=True)
    return descriptor


def _write_natively(is_in_place: bool, original: Handler, /, *args: Any, **kwargs: Any) -> Any:
    names = [value for value in args[:2] if isinstance(value, str | bytes | os.PathLike)]
    mode = names[1] if len(names) > 1 else "w"
    if not names or mode not in ("w", "w-", "x") or not (path := _resolve_in_call(names[0], follows_link=True)):
        return original(*args, **kwargs)
    _prepare_write(path, is_exclusive=mode != "w", is_in_place=is_in_place)
    size = _read_size(path)
    result = original(*args, **kwargs)
    TRACKER.note_result(path, exists=True)
    TRACKER.free_room(path, size)
    return result


def _create_folder(original: Handler, /, path: Any, *args: Any, **kwargs: Any) -> None:
    name = _resolve_in_call(path, kwargs.get("dir_fd"))
    if name and not os.path.isdir(name):  # noqa: PTH112 - `exist_ok` also accepts a link to a folder
        _prepare_write(name, is_exclusive=True)
    if not (is_folder(name) and (name in TRACKER.mark.surplus or TRACKER.phase is TrackerPhase.SEEKING)):
        original(path, *args, **kwargs)
    if name:
        TRACKER.note_result(name, exists=True)


def _link(original: Handler, /, src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
    if name := _resolve_in_call(dst, kwargs.get("dst_dir_fd", kwargs.get("dir_fd"))):
        _prepare_write(name, is_exclusive=True)
    original(src, dst, *args, **kwargs)
    if name:
        TRACKER.note_result(name, exists=True)


def _remove(original: Handler, /, path: Any, **kwargs: Any) -> None:
    name = _resolve_in_call(path, kwargs.get("dir_fd"))
    size = _read_size(name)
    if os.path.lexists(name):
        TRACKER.record(name, None)
    if not _is_excused(name):
        original(path, **kwargs)
    if name:
        TRACKER.note_result(name, exists=False)
        TRACKER.free_room(name, size)


def _remove_tree(original: Handler, /, path: Any, *args: Any, **kwargs: Any) -> None:
    if _is_excused(name := _resolve_in_call(path, kwargs.get("dir_fd"))):
        TRACKER.note_result(name, exists=False)
    else:
        original(path, *args, **kwargs)


def _move(original: Handler, /, src: Any, dst: Any, *args: Any, **kwargs: Any) -> Any:
    if (target := _resolve_in_call(dst)) in TRACKER.mark.surplus:  # Otherwise the source would go into this folder.
        TRACKER.clear_path(target)
    return original(src, dst, *args, **kwargs)


def _rename(original: Handler, /, src: Any, dst: Any, **kwargs: Any) -> None:
    if not (target := _resolve_in_call(dst, kwargs.get("dst_dir_fd"))):
        original(src, dst, **kwargs)
        return
    source = _resolve(src, kwargs.get("src_dir_fd"))  # It is empty for the temporary file of an atomic save.
    if TRACKER.phase is not TrackerPhase.OUTSIDE and _is_excused(source):  # Later, it may be the lost result.
        TRACKER.note_result(source, exists=False)
        TRACKER.mark.missing[target] = True
        return
    if is_folder(source):
        TRACKER.clear_path(target)
    suffixes = ["", *(name.removeprefix(source) for name in list_tree(source))]
    if not source:
        _prepare_write(target, is_exclusive=False, is_in_place=False)
    elif os.path.lexists(source):
        for suffix in suffixes:
            TRACKER.record(source + suffix, None)
            TRACKER.record(target + suffix, "exclusive")
    size = _read_size(target)
    original(src, dst, **kwargs)
    for suffix in reversed(suffixes):
        TRACKER.note_result(source + suffix, exists=False)
        TRACKER.note_result(target + suffix, exists=True)
    TRACKER.free_room(target, size)
