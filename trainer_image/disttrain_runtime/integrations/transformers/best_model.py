"""Checks and keeps the checkpoint that `load_best_model_at_end` loads.

It is copied to the volume in case `output_dir` is lost with its pod or a later call reuses it.
"""

from __future__ import annotations

import json
import logging
import shutil
from pathlib import Path

from torch import nn

from disttrain_runtime.integrations.transformers.weights import has_adapters
from disttrain_runtime.serialization.digests import digest_state, find_differences

logger = logging.getLogger(__name__)

DIRECTORY = "best-models"
DIGESTS_FILE = "disttrain_best_model.json"
KEPT_COPIES = 2
"""Training may resume from before the newest copy, and then find no better model."""


def record_best_model(model: nn.Module, checkpoint: Path) -> None:
    """Write the digests of the live weights into the checkpoint that has just been saved. A failure is logged."""
    weights = model.state_dict(keep_vars=True)
    if has_adapters(model):
        weights = {name: value for name, value in weights.items() if getattr(value, "requires_grad", False)}
    try:
        (checkpoint / DIGESTS_FILE).write_text(json.dumps(digest_state(weights)))
    except OSError as error:
        logger.warning("the digests of the best model were not saved: %s", error)


def compare_best_model(model: nn.Module, checkpoint: Path) -> list[str] | None:
    """Return the names of the live weights that differ from the record, or None if the checkpoint has no record."""
    try:
        recorded = json.loads((checkpoint / DIGESTS_FILE).read_bytes())
    except (OSError, ValueError):
        return None
    return find_differences(recorded, digest_state(model.state_dict()))


class BestModelCopies:
    """The copies of one call. Without a volume there are none."""

    def __init__(self, job_dir: Path | None, call_name: str) -> None:
        self._directory = job_dir / DIRECTORY / call_name if job_dir is not None and call_name else None

    def add(self, checkpoint: Path) -> None:
        """Copy a `checkpoint-N` directory without its optimizer. A failure is logged."""
        if self._directory is None:
            return
        draft = self._directory / ".writing"
        target = self._directory / checkpoint.name
        try:
            shutil.rmtree(draft, ignore_errors=True)
            # `copytree` fails where it may not set modes and times, as on SMB.
            for source in checkpoint.rglob("*"):
                if source.is_file() and not source.match("optimizer.*"):
                    copy = draft / source.relative_to(checkpoint)
                    copy.parent.mkdir(parents=True, exist_ok=True)
                    shutil.copyfile(source, copy)
            shutil.rmtree(target, ignore_errors=True)
            draft.rename(target)
            for path in sorted(self._directory.iterdir(), key=lambda path: path.stat().st_mtime_ns)[:-KEPT_COPIES]:
                shutil.rmtree(path)
        except OSError as error:
            logger.warning("the best checkpoint was not copied to the volume: %s", error)

    def find(self, step: int) -> Path | None:
        """Return the copy of `step`, if there is one."""
        path = self._directory / f"checkpoint-{step}" if self._directory is not None else None
        return path if path is not None and path.is_dir() else None
