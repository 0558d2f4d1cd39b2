"""Refuses changes to files outside the scratch directory of a run.

An absolute output path may hold the user's earlier results. The guard sees the interpreter's audit events and the
common native writers. It is not a security boundary.
"""

from __future__ import annotations

import errno
import os
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from disttrain_contract import env, paths
from disttrain_contract.verification import RecordKind
from disttrain_runtime.optional.verification.files import RecordFiles
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.rank.script_calls import forwards_calls
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_HOME_CACHES = (".cache", ".config", ".lightning", ".local", ".nv", ".triton")
_CACHE_VARIABLE_SUFFIXES = ("_CACHE", "_CACHE_DIR", "_CACHE_HOME", "HF_HOME", "TORCH_HOME", "PYTHONPYCACHEPREFIX")
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_APPEND
_FILE_EVENTS = {
    "os.chmod": 1, "os.chown": 1, "os.link": 2, "os.mkdir": 1, "os.remove": 1, "os.removexattr": 1, "os.rename": 2,
    "os.rmdir": 1, "os.setxattr": 1, "os.symlink": 2, "os.truncate": 1, "os.utime": 1, "shutil.rmtree": 1,
}  # fmt: skip
"""The audit events that change files, with the number of leading arguments that are paths."""

_NATIVE_WRITERS = Patch(
    "{torch.serialization:_open_zipfile_writer, safetensors.torch:serialize_file, safetensors.numpy:serialize_file, "
    "h5py._hl.files:make_fid}",
    feature=Feature.VERIFICATION,
    scope=Scope.PROCESS,
    is_optional=True,
)
"""The common functions that write a file in native code, which raises no audit event."""


def list_cache_directories(environment: Mapping[str, str]) -> list[Path]:
    """Return the directories in which libraries keep files that are not results."""
    named = [Path(value) for name, value in environment.items() if name.endswith(_CACHE_VARIABLE_SUFFIXES)]
    in_home = [Path(environment.get("HOME", "/"), name) for name in _HOME_CACHES]
    in_pod = [Path(paths.SCRATCH)] if environment.get(env.IMAGE) != env.LOCAL_IMAGE else []
    return [path for path in (*named, *in_home, *in_pod) if path.is_absolute()]


def guard_writes(files: RecordFiles, writable: Sequence[str]) -> None:
    """Record each later write outside the job's directory, the caches and `writable`, and raise PermissionError."""
    roots = (files.job_dir, tempfile.gettempdir(), "/dev", "/proc", *list_cache_directories(os.environ), *writable)
    allowed = [Path(str(root)).resolve() for root in roots]

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if arguments and isinstance(arguments[0], int):  # A descriptor was checked when it was opened, or has no path.
            return
        if event in ("os.link", "os.symlink"):  # The source does not change.
            arguments = (arguments[1], *arguments[1:])
        for changed in _list_changed_paths(event, arguments):
            path = changed.resolve() if event == "open" and changed.parts[1:2] not in [("dev",), ("proc",)] else changed
            if not any(path.is_relative_to(root) for root in allowed):
                files.append(RecordKind.REFUSED_WRITE, path=str(path))
                raise PermissionError(errno.EACCES, "disttrain verify protects files outside its directory", str(path))

    for module_name, function_name in _NATIVE_WRITERS.list_functions():
        when_imported(module_name, partial(_wrap_writer, audit, function_name))
    sys.addaudithook(audit)


def _list_changed_paths(event: str, arguments: tuple[Any, ...]) -> list[Path]:
    """Return the absolute paths that the action of an audit event changes, except for bytecode files."""
    if event == "open":
        paths = arguments[:1] if arguments[2] & _WRITE_FLAGS and not isinstance(arguments[0], int) else ()
    elif event in _FILE_EVENTS:
        paths = arguments[: _FILE_EVENTS[event]]
    else:
        return []
    directory = arguments[1] if event in ("os.remove", "os.rmdir") else -1
    return [
        path
        for path in (_resolve(path, directory) for path in paths)
        if not (path == Path(os.devnull) or "__pycache__" in path.parts or (event == "os.mkdir" and path.is_dir()))
    ]


def _resolve(path: Any, directory_fd: int = -1) -> Path:
    if isinstance(path, int):
        return Path(f"/proc/self/fd/{path}").resolve()
    joined = Path(f"/proc/self/fd/{directory_fd}" if directory_fd >= 0 else "", os.fsdecode(path))
    return joined.parent.resolve() / joined.name


def _wrap_writer(audit: Callable[[str, tuple[Any, ...]], None], name: str, module: ModuleType) -> None:
    @forwards_calls
    def check_and_write(write: Handler, /, *args: Any, **kwargs: Any) -> Any:
        names = [value for value in args[:2] if isinstance(value, str | bytes | os.PathLike)]
        if names and names[1:] != ["r"]:  # The second one is a mode.
            audit("open", (names[0], None, os.O_WRONLY))
        return write(*args, **kwargs)

    _NATIVE_WRITERS.install(check_and_write, owner=module, name=name)
