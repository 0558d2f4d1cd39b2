"""Protects the folders of `Accelerator.save_state`. Loading one that was partly overwritten fails the job."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from disttrain_contract.exits import ExitCode
from disttrain_runtime.instrumentation.folders import saves
from disttrain_runtime.rank.features import guarded

_RNG_PREFIX = "random_states_"
"""Each rank writes such a file. It is the only one that other ranks write without waiting for the main process."""


def install() -> None:
    """Wrap `save_state` and `load_state`."""
    accelerator = sys.modules["accelerate.accelerator"].Accelerator
    accelerator.save_state = _wrap_save_state(accelerator.save_state)
    accelerator.load_state = _wrap_load_state(accelerator.load_state)


@guarded(saves.FEATURE)
def _build_record(accelerator: Any, output_dir: Any) -> saves.SaveRecord | None:
    if accelerator.project_configuration.automatic_checkpoint_naming:
        output_dir = Path(accelerator.project_dir, "checkpoints", f"checkpoint_{accelerator.save_iteration}")
    if output_dir is None:
        return None
    folder = Path(output_dir).resolve()
    if not accelerator.is_main_process:
        return saves.SaveRecord(folder=str(folder), overwrites=False, side_prefix=_RNG_PREFIX)
    return saves.SaveRecord(folder=str(folder), overwrites=_has_earlier_files(folder))


def _has_earlier_files(folder: Path) -> bool:
    """Return whether the folder has files that this save has not written. Other ranks may already be writing to it."""
    names = saves.list_names(folder)
    return any(name == f"{_RNG_PREFIX}0.pkl" or not name.startswith((_RNG_PREFIX, ".")) for name in names)


def _wrap_save_state(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def save_state(self: Any, output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        with saves.track_save(_build_record(self, output_dir)):
            return original(self, output_dir, *args, **kwargs)

    return save_state


def _wrap_load_state(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def load_state(self: Any, input_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        if input_dir is not None and guarded(saves.FEATURE)(saves.find_unfinished_overwrites)(input_dir):
            print(saves.describe_mixed_folder(input_dir), file=sys.stderr, flush=True)
            raise SystemExit(ExitCode.USER_ERROR)  # This code is never retried.
        return original(self, input_dir, *args, **kwargs)

    return load_state
