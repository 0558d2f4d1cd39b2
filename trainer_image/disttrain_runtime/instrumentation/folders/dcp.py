"""Protects the folders of `torch.distributed.checkpoint.save` and `async_save`.

No rank writes before all have begun, and the coordinator writes `.metadata` after all have finished. A blocking save
announces its files to `file_sets`, which can undo it. That is not possible for a save that runs during later steps.
"""

from __future__ import annotations

import functools
import inspect
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_post_hook

from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_runtime.instrumentation import observer, records
from disttrain_runtime.instrumentation.file_sets.journal import read_version
from disttrain_runtime.instrumentation.folders import saves
from disttrain_runtime.rank.features import guard, guarded
from disttrain_runtime.system.patching import patch_attribute
from disttrain_runtime.torch_compat.compiler import disable_dynamo
from disttrain_runtime.torch_compat.lazy import wrap_dcp

_PACKAGE = "torch.distributed.checkpoint"
_METADATA = ".metadata"
_CLOCK_TICK_SECONDS = 0.02
_step_time = float("inf")
_first_uses: dict[Path, float] = {}
"""The step time at which each folder was first used. One that an earlier step has used belongs to the whole run."""


def install() -> None:
    """Wrap the two functions through which all of the public ones save and load."""
    wrap_dcp(_wrap_save, _wrap_load)
    register_optimizer_step_post_hook(disable_dynamo(_record_step_time))


def _record_step_time(*_: object) -> None:
    global _step_time
    _step_time = time.time() - _CLOCK_TICK_SECONDS  # noqa: TID251 - it is compared with the times of files


def _find_step_folder(folder: Path) -> Path | None:
    """Return the folder or its parent if that is numbered and has only files of this step, as in `step-5/model`."""
    numbered = next((path for path in (folder, folder.parent) if any(map(str.isdigit, path.name))), None)
    if numbered is None or _first_uses.setdefault(numbered, _step_time) != _step_time:
        return None
    if (folder / _METADATA).exists() or Path.cwd().is_relative_to(numbered):
        return None
    with suppress(OSError):
        if not records.get_records_directory().is_relative_to(numbered):
            return numbered if all(path.lstat().st_mtime >= _step_time for path in numbered.rglob("*")) else None
    return None


def _wrap_save(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def save(*args: Any, **kwargs: Any) -> Any:
        with ExitStack() as stack:
            with guard(saves.FEATURE):
                _begin_save(inspect.signature(original).bind(*args, **kwargs).arguments, stack)
            return original(*args, **kwargs)

    return save


def _begin_save(arguments: Mapping[str, Any], stack: ExitStack) -> None:
    writer = arguments["storage_writer"]
    if type(writer) is not sys.modules[_PACKAGE].FileSystemWriter or not _includes_all_ranks(arguments):
        return
    folder = Path(writer.path).resolve()
    if not saves.can_protect(folder):
        return
    rank = dist.get_rank(arguments.get("process_group")) if dist.is_initialized() else 0
    observer.report_step()
    if threading.current_thread() is threading.main_thread():
        observer.check_before_save()
        if rank == arguments.get("coordinator_rank", 0):
            observer.record_save(folder / _METADATA)
        create_stream = functools.partial(_create_stream, writer.fs.create_stream)
        stack.enter_context(patch_attribute(writer.fs, "create_stream", create_stream))
    names = saves.list_names(folder)
    versions = {name: read_version(folder / name) for name in names if name.startswith((_METADATA, f"__{rank}_"))}
    record = saves.SaveRecord(folder=str(folder), overwrites=bool(names), last_file=_METADATA, versions=versions)
    if (root := _find_step_folder(folder)) is not None:
        last_file = str((folder / _METADATA).relative_to(root))
        record = saves.SaveRecord(folder=str(root), overwrites=False, last_file=last_file)
    stack.enter_context(saves.track_save(record))


def _includes_all_ranks(arguments: Mapping[str, Any]) -> bool:
    """Return whether all ranks save together. If each has its own folder, moving one would leave them a save apart."""
    if not arguments.get("use_collectives", True):
        return False
    if not dist.is_initialized():
        return True
    size = 1 if arguments.get("no_dist") else dist.get_world_size(arguments.get("process_group"))
    return size == dist.get_world_size()


def _create_stream(original: Callable[..., Any], path: Any, mode: str) -> Any:
    """Open a file of the checkpoint. If its previous version is kept as a hard link, do not write through that link."""
    links = 0
    with suppress(OSError):
        links = Path(path).lstat().st_nlink
    observer.record_save(path)
    with suppress(OSError):
        if links == 1 and Path(path).lstat().st_nlink == 2:
            Path(path).unlink()
    return original(path, mode)


def _wrap_load(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def load(state_dict: Any, storage_reader: Any, *args: Any, **kwargs: Any) -> Any:
        # The load comes first, because `file_sets` may undo the save, and the script may handle an error.
        result = original(state_dict, storage_reader, *args, **kwargs)
        folder = getattr(storage_reader, "path", None)
        if isinstance(folder, Path):
            _first_uses[folder.resolve().parent] = 0.0
        if isinstance(folder, Path) and _is_partly_overwritten(folder):
            observer.exit_rank(FailureClass.INEXACT, ExitCode.USER_ERROR, saves.describe_mixed_folder(folder))
        return result

    return load


@guarded(saves.FEATURE)
def _is_partly_overwritten(folder: Path) -> bool:
    for record in saves.find_unfinished_overwrites(folder):
        changed = {name for name, version in record.versions.items() if read_version(folder / name) != version}
        if _METADATA in record.versions.keys() - changed and any(name.endswith(".distcp") for name in changed):
            return True
    return False
