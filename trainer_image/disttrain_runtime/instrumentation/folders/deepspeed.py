"""Protects the folders of DeepSpeed's `save_checkpoint`.

That method begins and ends with a barrier, so the record of rank zero stands for all ranks. `file_sets` covers a tag
that is saved again, because DeepSpeed writes with `torch.save`.
"""

from __future__ import annotations

import functools
import os
import sys
from pathlib import Path
from typing import Any

from disttrain_runtime.instrumentation.folders import saves
from disttrain_runtime.instrumentation.observer import report_step
from disttrain_runtime.rank.features import guarded


def install() -> None:
    """Wrap `save_checkpoint`."""
    engine = sys.modules["deepspeed.runtime.engine"].DeepSpeedEngine
    original = engine.save_checkpoint

    @functools.wraps(original)
    def save_checkpoint(self: Any, save_dir: Any, tag: Any = None, *args: Any, **kwargs: Any) -> Any:
        report_step()
        with saves.track_save(_build_record(self, save_dir, tag)):
            return original(self, save_dir, tag, *args, **kwargs)

    engine.save_checkpoint = save_checkpoint


@guarded(saves.FEATURE)
def _build_record(engine: Any, save_dir: Any, tag: Any) -> saves.SaveRecord | None:
    parent = Path(save_dir).resolve()
    if engine.global_rank != 0 or engine.use_node_local_storage() or not saves.can_protect(parent):
        return None
    if not any(parent.glob("*")) and not os.path.ismount(parent):  # The script may use a directory for each save.
        return saves.SaveRecord(folder=str(parent), overwrites=False)
    folder = parent / (f"global_step{engine.global_steps}" if tag is None else str(tag))
    latest = parent / "latest"
    return saves.SaveRecord(
        folder=str(folder),
        overwrites=bool(saves.list_names(folder)),
        pointer=str(latest),
        previous_pointer=(latest.read_text(), latest.stat().st_mtime_ns) if latest.is_file() else None,
    )
