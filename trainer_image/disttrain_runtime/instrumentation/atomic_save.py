"""Makes `torch.save` to a path atomic: a kill leaves either the previous file or the complete new one.

The data goes into a temporary file in the same directory, which is then renamed. Where the file system allows it, that
file has no name until it is complete, so a kill leaves nothing behind. Whenever a rename would behave differently from
a write in place, or is not possible, the file is written in place as before. `files` covers other writers, and
checkpoints that consist of several files.
"""

from __future__ import annotations

import functools
import io
import os
import re
import sys
import tempfile
import uuid
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from disttrain_contract import paths
from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.files.replacement import can_replace, copy_permissions
from disttrain_runtime.rank.features import guarded, switch_off
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, replace_copies

_TEMPORARY_NAME = re.compile(r"\.disttrain-(?P<job>\w*)-(?P<incarnation>\d+)-[0-9a-f]{32}\.tmp")
"""It shares nothing with the target's name, so that the patterns with which a script finds its files do not match."""
_OWN_CHECKPOINT = re.compile(rf"/{paths.CHECKPOINTS}/{paths.CALL_PREFIX}\d+/")
"""A framework writes the runtime's checkpoints with the same functions, and a part of a failed one is no result."""

_cleaned_directories: set[Path] = set()
_devices_without_rename: set[int] = set()

_SAVE = Patch("torch:save", feature=Feature.SAVE_PROTECTION, scope=Scope.PROCESS)
_SERIALIZE = Patch("safetensors.{torch, numpy}:serialize_file", feature=Feature.SAVE_PROTECTION, scope=Scope.PROCESS)
"""Libraries have their own references to `save_file`, which calls this function."""


def install() -> None:
    """Wrap `torch.save`, and have the weights checked before it or safetensors writes them."""
    import torch

    from disttrain_runtime.checkpoint.script_saves import retry_when_full
    from disttrain_runtime.instrumentation.files import calls
    from disttrain_runtime.instrumentation.files.recorder import RECORDER
    from disttrain_runtime.instrumentation.observer import check_before_save

    def save(original: Handler, obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
        is_path = isinstance(f, str | os.PathLike)
        if is_path or isinstance(obj, Mapping | torch.nn.Module):  # Pickling a tensor also calls this, with a buffer.
            check_before_save()
        path = calls.resolve(f if is_path else getattr(f, "name", None), caller=sys._getframe().f_back)

        def write(destination: Any) -> None:
            # Not before staging, as it may add a hard link.
            calls.report_write(path, "tensors", is_in_place=is_path and destination is f)
            attempt = functools.partial(original, obj, destination, *args, **kwargs)
            if is_path:
                retry_when_full(f, attempt, lambda: Path(destination).write_bytes(b""))
            elif type(f) is io.BufferedWriter and getattr(f, "mode", "") == "wb" and f.seekable():
                start = f.tell()
                retry_when_full(f.name, attempt, lambda: f.truncate(f.seek(start)))
            else:
                attempt()

        if is_path:
            write_atomically(f, write)
        else:
            write(f)
        RECORDER.record(path, "done")
        if path or is_path:
            _note_script_save(path or f)

    def serialize(original: Handler, *args: Any, **kwargs: Any) -> Any:
        check_before_save()
        file = args[1] if len(args) > 1 else kwargs.get("filename")
        path = calls.resolve(file, caller=sys._getframe().f_back)
        calls.report_write(path, "tensors")
        result = retry_when_full(file, lambda: original(*args, **kwargs))
        RECORDER.record(path, "done")
        _note_script_save(file)
        return result

    replace_copies(_SAVE.install(save))  # `torch.serialization` has one, and so do the libraries of a forked rank.
    for name in ("safetensors.torch", "safetensors.numpy"):
        when_imported(name, lambda module: _SERIALIZE.install(serialize, owner=module))


def _note_script_save(file: object) -> None:
    from disttrain_runtime.instrumentation.observer import note_save

    if not _OWN_CHECKPOINT.search(str(file)):
        note_save()


def write_atomically(path: str | os.PathLike[str], write: Callable[[Any], object]) -> None:
    """Call `write` with a path that has the same file name as `path`, and move the result to `path`.

    The errors of `write` are passed on. If the result cannot be moved, `write` is called again with `path` itself.
    """
    with ExitStack() as cleanup:
        if (staged := _stage(path, cleanup)) is not None:
            write(str(staged.alias))
            if staged.commit():
                return
    write(path)


class _StagedFile:
    """The temporary file that will replace a target.

    Attributes:
        alias: A symbolic link to it that has the name that the program gave. torch stores that name in the archive.
    """

    def __init__(self, name: str, target: Path, previous: os.stat_result | None, cleanup: ExitStack) -> None:
        self._target = target
        self._previous = previous
        job = re.sub(r"\W", "", records.get_job_uid())
        self._temporary = target.with_name(f".disttrain-{job}-{records.get_incarnation()}-{uuid.uuid4().hex}.tmp")
        try:
            self._fd = os.open(target.parent, os.O_TMPFILE | os.O_WRONLY, 0o666)
            self._is_named = False
        except (OSError, AttributeError):  # NFS does not support it, and some builds of Python lack the flag.
            self._fd = os.open(self._temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o666)
            self._is_named = True
            _remove_leftovers(target.parent, job)
        cleanup.callback(self._discard)
        self._device = os.fstat(self._fd).st_dev
        if previous is not None:
            copy_permissions(self._fd, previous)
        self._source = self._temporary if self._is_named else Path(f"/proc/{os.getpid()}/fd/{self._fd}")
        if self._is_named:  # The file systems for object stores allow only one writer.
            self._close()
        self.alias = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix=".disttrain-")), name)
        self.alias.symlink_to(self._source)
        if not os.access(self.alias, os.W_OK):
            raise PermissionError(self.alias)

    def commit(self) -> bool:
        """Rename the file to the target, and return whether that was possible."""
        try:
            if self._previous is not None:  # Otherwise a crash of the node could lose both the old and the new data.
                with self._source.open("rb") as file:
                    os.fsync(file.fileno())
            if not self._is_named:
                # With a descriptor, Python calls linkat(2), which can follow the link. An absolute path ignores it.
                os.link(self._source, self._temporary, src_dir_fd=self._fd, follow_symlinks=True)
            self._temporary.replace(self._target)
        except OSError as error:
            _devices_without_rename.add(self._device)
            switch_off(
                Feature.ATOMIC_SAVES, f"renaming failed ({error.strerror})", f"to the file system of {self._target}"
            )
            return False
        return True

    def _close(self) -> None:
        fd = self._fd
        self._fd = -1
        if fd >= 0:
            os.close(fd)

    def _discard(self) -> None:
        with suppress(OSError):
            self._close()
        with suppress(OSError):
            self._temporary.unlink()


@guarded(Feature.ATOMIC_SAVES)
def _stage(path: str | os.PathLike[str], cleanup: ExitStack) -> _StagedFile | None:
    """Create the temporary file, or return None if the target must be written in place."""
    name = os.fsdecode(path).rpartition("/")[2]
    try:
        target = Path(os.path.realpath(os.fsdecode(path)))  # A symbolic link keeps pointing to the file.
        previous = os.stat(path) if os.path.exists(path) else None  # noqa: PTH110, PTH116 - Path would normalize it
        if name in ("", ".", "..") or target.parent.stat().st_dev in _devices_without_rename:
            return None
        if previous is not None and not can_replace(target, previous):
            return None
        return _StagedFile(name, target, previous, cleanup)
    except (OSError, ValueError):  # If the directory is missing or read-only, torch raises its usual error.
        return None


def _remove_leftovers(directory: Path, job: str) -> None:
    """Remove the temporary files of this job's earlier incarnations, once for each directory."""
    if directory in _cleaned_directories:
        return
    _cleaned_directories.add(directory)
    with suppress(OSError):
        for entry in directory.iterdir():
            match = _TEMPORARY_NAME.fullmatch(entry.name)
            if match and match["job"] == job and int(match["incarnation"]) < records.get_incarnation():
                entry.unlink()
