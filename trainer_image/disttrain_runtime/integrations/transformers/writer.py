"""`CheckpointWriter`: fills the draft of a checkpoint with the trainer's files and the state that they lack.

The trainer makes every checkpoint itself. Those that `spec.checkpoint` or SIGTERM asks for go only to the volume, so
they do not count against `save_total_limit`, and a thread writes their large files (see `deferred_saves`).
"""

from __future__ import annotations

import shutil
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import torch
from transformers import Trainer
from transformers.trainer import SCHEDULER_NAME

from disttrain_runtime.integrations.transformers import weights
from disttrain_runtime.integrations.transformers.deferred_saves import defer_large_files
from disttrain_runtime.integrations.transformers.export import ShardedExport
from disttrain_runtime.integrations.transformers.live_state import LiveState
from disttrain_runtime.integrations.transformers.loop_state import LoopState, write_saved_loop
from disttrain_runtime.recovery.saving.save import Draft
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state.rank_state import preserve_rng
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, override_value

_OWN_SAVE_ARGUMENTS = {
    "save_only_model": False,
    "save_on_each_node": False,
    "save_total_limit": None,
    "push_to_hub": False,
    "save_strategy": "no",  # The trainer then does not look for its best checkpoint in our directory.
}
SAVE_METHODS = Patch(
    "transformers:Trainer.{_get_output_dir, _save_optimizer_and_scheduler, save_model}",
    feature=Feature.TRAINER,
    scope=Scope.BLOCK,
    is_optional=True,
)


class CheckpointWriter:
    """Writes the drafts of one call."""

    def __init__(
        self, trainer: Any, session: TrainingSession, loop: LoopState, live: LiveState, *, is_sharded: bool
    ) -> None:
        self._trainer = trainer
        self._session = session
        self._loop = loop
        self._live = live
        self._is_sharded = is_sharded
        self._export = ShardedExport(trainer)

    @property
    def can_use_script_checkpoints(self) -> bool:
        """Whether the script's checkpoints are complete, and rank zero can read all of their large files."""
        args = self._trainer.args
        if (
            has_code_around_save(self._trainer) and not self._is_sharded
        ):  # It may put averaged weights in place meanwhile.
            return False
        if args.save_only_model:
            return False
        return not self._is_sharded or self._session.directory.contains(Path(args.output_dir))

    def write(self, draft: Draft) -> None:
        """Have the trainer write a checkpoint that only goes to the volume. Collective."""
        session = self._session
        with draft.catch_collective_errors() if self._is_sharded else draft.catch_write_errors():
            self._write_trainer_files(draft)
        self._write_state(draft)
        session.group.barrier()
        if session.directory.is_owner:
            self._move_trainer_files(draft.path)
        if draft.is_result and session.group.is_rank_zero:
            self._export.add_joined_weights(draft.path)

    def add_to_script_files(self, draft: Draft, source: Path) -> None:
        """Write the state that the script's checkpoint lacks for an exact resume. Collective."""
        rng_file = source / f"rng_state_{self._session.group.rank}.pth"
        with draft.catch_write_errors():
            self._write_omitted_weights(draft.path)
            if rng_file.exists():  # Rank zero may be in a pod that does not have it.
                shutil.copyfile(rng_file, draft.path / rng_file.name)
        self._write_state(draft)

    def _write_trainer_files(self, draft: Draft) -> None:
        trainer = self._trainer
        with ExitStack() as patches:
            patches.enter_context(
                SAVE_METHODS.apply(lambda *_, **__: str(draft.path), owner=trainer, name="_get_output_dir")
            )
            for name, value in _OWN_SAVE_ARGUMENTS.items():
                patches.enter_context(override_value(trainer.args, name, value))
            if draft.has_own_optimizers and not _has_state_dict(trainer.optimizer):
                patches.enter_context(
                    SAVE_METHODS.apply(self._save_scheduler, owner=trainer, name="_save_optimizer_and_scheduler")
                )
            patches.enter_context(defer_large_files(trainer, draft))
            run_extra_save(self._trainer)
        self._write_omitted_weights(draft.path)

    def _save_scheduler(self, _: Handler, directory: str) -> None:
        if self._trainer.args.should_save:
            torch.save(self._trainer.lr_scheduler.state_dict(), Path(directory, SCHEDULER_NAME))

    def _write_omitted_weights(self, draft: Path) -> None:
        trainer = self._trainer
        if trainer.args.process_index == 0 and not self._is_sharded:
            weights.save_omitted_weights(trainer.model, trainer.optimizer, draft)

    def _move_trainer_files(self, draft: Path) -> None:
        """Move the files out of the `checkpoint-N` directory that the trainer has created in the draft."""
        folder = draft / f"checkpoint-{self._trainer.state.global_step}"
        for path in list(folder.iterdir()):
            path.rename(draft / path.name)
        folder.rmdir()

    def _write_state(self, draft: Draft) -> None:
        """Add the state of the loop to a checkpoint. Collective."""
        session = self._session
        locals_ = session.group.gather_bytes(self._loop.capture_local())
        if self._loop.grad_norm is not None:  # On all ranks, because reading a sharded norm may communicate.
            self._loop.grad_norm = float(self._loop.grad_norm)
        if session.group.is_rank_zero and self._trainer.state.global_step:
            with draft.catch_write_errors():
                write_saved_loop(draft.path, self._loop.describe(), locals_, self._loop.layout)
                if self._trainer.is_fsdp_enabled or self._trainer.is_deepspeed_enabled:
                    self._export.write_plan(draft.path)


def has_code_around_save(trainer: Any) -> bool:
    """Return whether a subclass has replaced the method from which the trainer saves."""
    method = getattr(type(trainer), "_maybe_log_save_evaluate", None)
    return method is not getattr(Trainer, "_maybe_log_save_evaluate", None)


def run_extra_save(trainer: Any) -> None:
    """Make a save that would not happen under torchrun. A subclass may draw random numbers in it."""
    with preserve_rng():
        type(trainer)._save_checkpoint(trainer, trainer.model_wrapped, None)


def _has_state_dict(optimizer: Any) -> bool:
    """Return whether the optimizer can be saved as it is. One that shards its state may need a collective first."""
    with suppress(RuntimeError):
        return optimizer.state_dict() is not None
    return False
