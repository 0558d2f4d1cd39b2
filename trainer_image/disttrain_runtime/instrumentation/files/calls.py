"""Wraps the functions with which a script uses files, and reports its calls to the policies of this package.

pathlib, shutil and tempfile use these functions too, and `atomic_save` reports the writers of tensors. Every operation
happens when the script asks for it. An audit hook would also see `io.FileIO`, but would slow down every step.
"""

from __future__ import annotations

import os
import pathlib
import re
import shutil
import sys
from collections.abc import Callable
from functools import cache, partial
from itertools import islice
from types import FrameType, ModuleType
from typing import Any

from disttrain_contract import paths
from disttrain_runtime.instrumentation.files import backups, journal, lookups
from disttrain_runtime.instrumentation.files.cleared import list_files
from disttrain_runtime.instrumentation.files.history import Change
from disttrain_runtime.instrumentation.files.recorder import MAX_FILES, RECORDER
from disttrain_runtime.instrumentation.files.watcher import WATCHER
from disttrain_runtime.rank import input_files
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.rank.script_calls import is_script_call
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, replace_copies

_IGNORED_PATH = re.compile(
    rf"^/(dev/(?!shm/)|proc/|sys/)|/\.disttrain-|/__pycache__|/{paths.CHECKPOINTS}/{paths.CALL_PREFIX}\d+/"
)
_ACCESSOR = vars(pathlib).get("_normal_accessor")
"""In Python 3.10, pathlib has its own references."""

_OPEN = Patch(
    "{builtins:open, io:open, bz2:_builtin_open, tarfile:bltn_open}",
    feature=Feature.SAVE_PROTECTION,
    scope=Scope.PARENT,
    is_optional=True,
)
_CHANGES = Patch(
    "os:{open, mkdir, link, symlink, rename, replace, remove, unlink, rmdir}",
    feature=Feature.SAVE_PROTECTION,
    scope=Scope.PARENT,
    is_optional=True,
)
_TREES = Patch("shutil:{rmtree, move}", feature=Feature.SAVE_PROTECTION, scope=Scope.PARENT)
_NATIVE_OPEN = Patch(
    "{h5py._hl.files:make_fid, sqlite3:connect, sqlite3.dbapi2:connect}",
    feature=Feature.SAVE_PROTECTION,
    scope=Scope.PARENT,
    is_optional=True,
)


@cache
def install() -> None:
    """Follow the files of this process. A forked child of a rank, such as a loader's worker, is not followed."""
    lookups.install()
    _wrap_functions()
    if "LOCAL_RANK" not in os.environ:  # This process may fork the ranks.
        os.register_at_fork(after_in_child=_wrap_functions)


def _wrap_functions() -> None:
    for module, name in _OPEN.list_functions():
        if module in sys.modules:  # A later import copies the wrapper.
            _OPEN.install(_open, owner=sys.modules[module], name=name)
    handlers: dict[str, Handler] = {
        "open": _open_descriptor, "mkdir": _create_folder, "link": _link, "symlink": _link, "rename": _rename,
        "replace": _rename, "remove": _remove, "unlink": _remove, "rmdir": _remove,
    }  # fmt: skip
    changes = [_CHANGES.install(handler, name=name) for name, handler in handlers.items()]
    replace_copies(*changes, _TREES.install(_remove_tree, name="rmtree"), _TREES.install(_move, name="move"))
    if _ACCESSOR is not None:
        for name, handler in handlers.items():
            _CHANGES.install(_open if name == "open" else handler, owner=_ACCESSOR, name=name)
    for module, name in _NATIVE_OPEN.list_functions():
        when_imported(module, partial(_wrap_native_open, os.getpid(), name))


def _wrap_native_open(pid: int, name: str, module: ModuleType) -> None:
    if os.getpid() == pid:
        _NATIVE_OPEN.install(_open_natively, owner=module, name=name)


def resolve(file: object, directory_fd: int | None = None, caller: FrameType | None = None) -> str:
    """Return the real path of a file, or an empty string unless the script itself uses it.

    Args:
        file: The argument of the operation.
        directory_fd: See `journal.resolve_path`.
        caller: The frame that has asked for the operation. The default is the caller of the wrapper.
    """
    if not isinstance(file, str | bytes | os.PathLike) or _IGNORED_PATH.search(str(file)):
        return ""
    # A destructor may remove a file while the interpreter exits, when no thread can start to record that.
    if sys.is_finalizing() or not is_script_call(caller or sys._getframe(), wrappers=__name__):
        return ""
    path = journal.resolve_path(file, directory_fd) or ""
    return "" if _IGNORED_PATH.search(path) else path


def _resolve_name(file: object, directory_fd: int | None = None) -> str:
    """Do as `resolve` for an operation that does not follow a symbolic link."""
    return resolve(file, -1 if directory_fd is None else directory_fd)


def report_write(path: str, action: journal.Action = "write", *, is_in_place: bool = False) -> None:
    """Report that the contents of a file are about to be replaced, given the result of `resolve`."""
    if path:
        lookups.note_write(path, "replaced")
        WATCHER.prepare_write(path, is_in_place=is_in_place)
        RECORDER.record(path, action, is_overwritten=is_in_place)


def _report_read(file: Any, directory_fd: int | None = None) -> None:
    WATCHER.cleared.note_read_name(file)
    if WATCHER.set_up_files.may_contain(file):
        WATCHER.set_up_files.note_read(resolve(file, directory_fd))
    if WATCHER.cleared.is_watching and input_files.may_be_settings(file) and (path := resolve(file, directory_fd)):
        input_files.note_read(file, path)
    if (RECORDER.on_read is not None or WATCHER.cleared.is_repeated) and (path := resolve(file, directory_fd)):
        WATCHER.cleared.note_read(path)
        RECORDER.record_read(path)


def _report_removal(path: str) -> None:
    WATCHER.cleared.prepare_removal(path)
    RECORDER.record(path, "remove")


def _create(path: str, create: Callable[[], Any], repeat: Callable[[], Any] | None = None) -> Any:
    """Create a file or a link whose name must be free, or call `repeat` if the first attempt has taken the name."""
    if WATCHER.is_already_done(path, Change.CREATED):
        if repeat is None:
            return None
        # The script has not asked to overwrite anything, and another program may have written to the file.
        result = repeat() if backups.keep_replaced(pathlib.Path(path), is_overwritten=True) else create()
    else:
        WATCHER.cleared.prepare_creation(path)
        if not os.path.lexists(path):  # Otherwise the call fails.
            report_write(path)
        result = create()
    WATCHER.note_creation(path)
    return result


def _redirect_read(file: object) -> dict[str, Any]:
    """Return the options with which `open` reads a file without the rows of lost steps, if it has any."""
    path = "" if WATCHER.lost_rows.is_empty else resolve(file)
    copy = WATCHER.open_without_lost_rows(path) if path else None
    return {} if copy is None else {"opener": lambda *_: copy}


def _open(original: Handler, /, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
    # With an opener, as in tempfile, the name need not denote the file. The opener calls `os.open`.
    if not isinstance(mode, str) or kwargs.get("opener") is not None:
        return original(file, mode, *args, **kwargs)
    if "r" in mode:
        _report_read(file)
    if "r" in mode and "+" not in mode:
        kwargs |= _redirect_read(file)
        try:
            return original(file, mode, *args, **kwargs)
        except FileNotFoundError:
            lookups.note_missing_file(file, sys._getframe(), __name__)
            raise
    if not (path := resolve(file)):
        if "w" in mode:
            lookups.note_write(file, "replaced")
        return original(file, mode, *args, **kwargs)
    if "a" in mode or "r" in mode:
        lookups.note_write(path, "updated")
    mode = WATCHER.logs.choose_mode(path, mode)
    call = partial(original, file, mode, *args, **kwargs)
    if "x" in mode:
        call = partial(_create, path, call, partial(_open, original, file, mode.replace("x", "w"), *args, **kwargs))
    elif "w" in mode:
        report_write(path, is_in_place=True)
    else:
        WATCHER.prepare_update(path, Change.APPENDED if "a" in mode else Change.WRITTEN)
    stream = call()
    WATCHER.logs.add_stream(path, mode, stream)
    return stream


def _open_descriptor(original: Handler, /, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
    call = partial(original, path, flags, *args, **kwargs)
    if not flags & (os.O_WRONLY | os.O_TRUNC | os.O_EXCL):
        _report_read(path, kwargs.get("dir_fd"))
    elif (name := resolve(path, kwargs.get("dir_fd"))) and not journal.is_folder(name):  # As with O_TMPFILE.
        if flags & os.O_EXCL:
            return _create(name, call, partial(original, path, (flags & ~os.O_EXCL) | os.O_TRUNC, *args, **kwargs))
        if flags & os.O_TRUNC:
            report_write(name, is_in_place=True)
        elif flags & os.O_CREAT and not os.path.lexists(name):
            WATCHER.prepare_update(name, Change.WRITTEN)
    return call()


def _open_natively(original: Handler, /, *args: Any, **kwargs: Any) -> Any:
    """Open an HDF5 file, whose second argument is its mode, or an SQLite database."""
    mode = args[1] if len(args) > 1 else None
    if mode != "r" and args and (path := resolve(args[0])):
        if mode == "w":
            report_write(path, is_in_place=True)
        else:
            lookups.note_write(path, "updated")
            is_database = getattr(original, "__name__", "") == "connect"
            WATCHER.cleared.note_native_file(path, is_database=is_database)
            WATCHER.prepare_update(path, Change.WRITTEN)
            if is_database and (connections := WATCHER.cleared.get_connections(path)):
                return connections.connect(original, args, kwargs)
    return original(*args, **kwargs)


def _create_folder(original: Handler, /, path: Any, *args: Any, **kwargs: Any) -> None:
    # In the set-up, a delay could lose the race that many scripts have between `exists` and `makedirs`.
    is_training = RECORDER.observer is not None or WATCHER.has_begun
    if not is_training or not (name := _resolve_name(path, kwargs.get("dir_fd"))):
        original(path, *args, **kwargs)
        return
    if not os.path.lexists(name):
        RECORDER.record(name, "mkdir")
    if not WATCHER.is_already_done(name, Change.CREATED):
        original(path, *args, **kwargs)
    WATCHER.note_creation(name)


def _link(original: Handler, /, src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
    call = partial(original, src, dst, *args, **kwargs)
    if name := _resolve_name(dst, kwargs.get("dst_dir_fd", kwargs.get("dir_fd"))):
        _create(name, call)
    else:
        call()


def _remove(original: Handler, /, path: Any, **kwargs: Any) -> None:
    if name := _resolve_name(path, kwargs.get("dir_fd")):
        if WATCHER.is_already_done(name, Change.REMOVED):
            return
        if kwargs.get("dir_fd") is None:  # For `rmtree`, the entry of its folder is enough.
            WATCHER.prepare_removal(name)
        if not journal.is_folder(name):
            _report_removal(name)
    original(path, **kwargs)


def _remove_tree(original: Handler, /, path: Any, *args: Any, **kwargs: Any) -> None:
    WATCHER.note_tree_removal(name := _resolve_name(path, kwargs.get("dir_fd")))
    if not WATCHER.is_already_done(name, Change.REMOVED):
        original(path, *args, **kwargs)


def _move(original: Handler, /, src: Any, dst: Any, *args: Any, **kwargs: Any) -> Any:
    # Otherwise the source would go into the folder that it has become in the first attempt.
    return dst if _repeat_rename(_resolve_name(src), _resolve_name(dst)) else original(src, dst, *args, **kwargs)


def _rename(original: Handler, /, src: Any, dst: Any, **kwargs: Any) -> None:
    source, target = _resolve_name(src, kwargs.get("src_dir_fd")), _resolve_name(dst, kwargs.get("dst_dir_fd"))
    if WATCHER.is_already_done(source, Change.REMOVED) or _repeat_rename(source, target):
        return
    if target and os.path.lexists(source):
        suffixes = [""]
        if journal.is_folder(source):
            if not any(pathlib.Path(target).glob("*")):
                RECORDER.record(target, "mkdir")
            suffixes = [str(file).removeprefix(source) for file in islice(list_files(pathlib.Path(source)), MAX_FILES)]
        WATCHER.prepare_removal(source, is_renamed=True)
        for suffix in suffixes:
            _report_removal(source + suffix)
            report_write(target + suffix)
    original(src, dst, **kwargs)
    if journal.is_folder(target):
        WATCHER.note_creation(target, Change.RENAMED)


def _repeat_rename(source: str, target: str) -> bool:
    """Rename the files of a folder one by one if the first attempt has renamed the folder, and return whether it has.

    The files that another program has added to the target stay there.
    """
    if not (journal.is_folder(source) and WATCHER.is_already_done(target, Change.RENAMED)):
        return False
    for file in list(list_files(pathlib.Path(source))):
        renamed = target / file.relative_to(source)
        renamed.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(file, renamed)
    shutil.rmtree(source)
    return True
