"""Checks and keeps the checkpoint that `load_best_model_at_end` loads.

It is copied to the volume in case `output_dir` is lost with its pod or a later call reuses it.
"""

from __future__ import annotations

import json
import logging
import shutil
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import nn

from disttrain_contract.stall import Phase
from disttrain_runtime.integrations.transformers.progress import report_not_restored
from disttrain_runtime.integrations.transformers.weights import convert_loaded_weights, has_adapters
from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.client import Finished, Start
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.serialization.digests import digest_state, find_differences, summarize_names
from disttrain_runtime.system.patching import Handler, override_value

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


@dataclass(eq=False)
class BestModel:
    """Keeps the best checkpoint of one call within reach, and checks the model that the trainer loads from it."""

    trainer: Any
    session: TrainingSession
    is_sharded: bool
    _copy: Path | None = None

    def is_in(self, checkpoint: Path) -> bool:
        """Return whether this is rank zero, and the trainer would load `checkpoint` at the end."""
        best = self.trainer.state.best_model_checkpoint if self.trainer.args.load_best_model_at_end else None
        return self.session.group.is_rank_zero and Path(best or "") == checkpoint

    def keep(self, source: Path) -> None:
        """Make sure that rank zero has all of the best checkpoint in the job's directory. Collective."""
        is_best = self.is_in(source)
        is_in_job_dir = self.session.directory.contains(source)
        if self.is_sharded and self.trainer.args.load_best_model_at_end:
            # With FSDP's sharded format, the trainer names the best checkpoint only at the next save.
            state = self.trainer.state
            is_needed = is_best or getattr(state, "best_global_step", None) == state.global_step
            self.session.directory.collect(source if is_needed and is_in_job_dir else None)
        if is_best and not is_in_job_dir:
            self._open_copies().add(source)

    def copy_final(self) -> None:
        """Copy a best checkpoint on the volume, because the next call may overwrite or delete it."""
        best = self.trainer.state.best_model_checkpoint
        is_needed = self.trainer.args.load_best_model_at_end and self.session.group.is_rank_zero
        if is_needed and best and self.session.directory.contains(Path(best)):
            self.session.status.enter_phase(Phase.SAVING)
            self._open_copies().add(Path(best))

    def _open_copies(self) -> BestModelCopies:
        """Return the copies of this call. Rank zero only."""
        return BestModelCopies(self.session.directory.path, self.session.directory.find_call_name())

    def find(self, start: Start) -> None:
        """Look up the copy of the best checkpoint, and use it if the original is gone. Collective."""
        if not self.trainer.args.load_best_model_at_end or not self.session.is_protecting:
            return
        state = self.trainer.state
        group = self.session.group
        step = getattr(state, "best_global_step", None)
        copy = self._open_copies().find(step) if step and group.is_rank_zero else None
        name = group.broadcast_bytes(str(copy or "").encode()).decode()
        self._copy = self.session.directory.share(Path(name)) if name else None
        is_received = self._copy is not None and self._copy != Path(name)
        # In a pod other than the pod of rank zero, the directory may hold nothing but the state of the generators.
        required = "" if self.is_sharded else "trainer_state.json"
        if is_received or (step and not Path(state.best_model_checkpoint or "/-", required).exists()):
            if name:
                state.best_model_checkpoint = str(self._copy)
            elif start.step:
                kind = Deviation.REPORTING
                if self.trainer.args.load_best_model_at_end:
                    kind = Deviation.INCOMPLETE
                report_not_restored(self.session, "the best model", f"the checkpoint of step {step} is lost", kind=kind)

    def load(self, original: Handler, start: Start) -> None:
        """Load the copy for a call that finished earlier, because the original may now belong to a later call."""
        with ExitStack() as patches:
            # The state keeps the original, which the trainer would otherwise delete under `save_total_limit=1`.
            if isinstance(start, Finished) and self._copy is not None:
                state = self.trainer.state
                patches.enter_context(override_value(state, "best_model_checkpoint", str(self._copy)))
            if self.is_sharded:
                original()
            else:
                self._load_and_check(original)

    def _load_and_check(self, load: Handler) -> None:
        model = self.trainer.model
        path = Path(self.trainer.state.best_model_checkpoint)
        with convert_loaded_weights(model, path) as names:
            load()
        missing = names.find_missing(model, path)
        differences = compare_best_model(model, path)
        if differences is None:
            self.session.checks.add_unchecked("the best model")
            differences = missing
        if differences:
            reason = f"after loading {path}, {summarize_names(differences)} differ from the weights of that step"
            report_not_restored(self.session, "the best model", reason)
