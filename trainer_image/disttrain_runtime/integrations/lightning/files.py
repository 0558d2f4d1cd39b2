"""The checkpoints that a Lightning script saves itself: how they are written, named and recognized as torn."""

from __future__ import annotations

import os
import shutil
import sys
import zipfile
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from disttrain_runtime.rank.script_calls import forwards_calls
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_ZIP_SIGNATURE = b"PK\x03\x04"

_SAVE = Patch("lightning.fabric.plugins.io.torch_io:_atomic_save", feature=Feature.LIGHTNING, scope=Scope.PROCESS)


def to_local_path(path: Any) -> Path | None:
    """Return the path, or None if there is none or it is a URL."""
    return Path(path) if isinstance(path, str | os.PathLike) and path and ":/" not in os.fspath(path) else None


def make_saves_atomic(package: ModuleType) -> None:
    """Replace the function with which Lightning writes a local checkpoint.

    The original stages the file in the temporary directory, which in a pod is another file system, and so overwrites
    last.ckpt in place. It also ignores a PermissionError, so that `fit` succeeds without having saved anything.
    """

    @forwards_calls
    def save(original: Handler, checkpoint: dict[str, Any], filepath: Any) -> None:
        if (path := to_local_path(filepath)) is None:
            original(checkpoint, filepath)
        else:
            save_atomically(checkpoint, path)

    _SAVE.install(save, owner=sys.modules[package.plugins.io.TorchCheckpointIO.__module__])


@forwards_calls
def save_atomically(checkpoint: dict[str, Any], path: Path) -> None:
    """Write a file under another name and rename it. A later save replaces the leftover of a killed one."""
    # `write_atomically` would overwrite a file in place if it has other links or the volume is nearly full.
    staged = path.with_name(f".{path.name}.{os.environ.get('RANK', '0')}.tmp")
    try:
        with staged.open("wb") as file:
            torch.save(checkpoint, file)
        shutil.move(staged, path)  # This copies if the file system cannot rename.
    finally:
        staged.unlink(missing_ok=True)


def is_torn_last_checkpoint(path: Path) -> bool:
    """Return whether a file is a last.ckpt that ends too early. Any other unreadable checkpoint is the user's error."""
    if not (path.name.startswith("last") and path.is_file()):
        return False
    with path.open("rb") as file:
        return _ZIP_SIGNATURE.startswith(file.read(len(_ZIP_SIGNATURE))) and not zipfile.is_zipfile(file)


def read_global_step(path: Path) -> int:
    """Return the step of a checkpoint without loading its tensors, or 0 if only Lightning can read it."""
    try:
        return int(torch.load(path, map_location="meta", weights_only=True)["global_step"])
    except Exception:
        return 0


def count_kept_checkpoints(callbacks: list[Any]) -> int | None:
    """Return how many files the script's checkpoint callbacks keep together, or None if it has chosen no limit.

    A `save_top_k` of 1 is the default, also in the callback that Lightning adds itself, so it shows no choice.
    """
    limits = [getattr(callback, "save_top_k", -1) for callback in callbacks]
    last_files = sum(getattr(callback, "save_last", None) is True for callback in callbacks)
    return None if -1 in limits or 1 in limits else sum(limits) + last_files or None


def list_checkpoints(directory: Any) -> list[str]:
    """Return the paths in the local directory of a `ModelCheckpoint`, spelled as that callback spells them."""
    path = to_local_path(directory)
    return [str(entry) for entry in path.iterdir()] if path is not None and path.is_dir() else []
