"""`ScriptSaver`: the checkpoints that the script asks the trainer for.

They go to `output_dir` as always, and are then linked into the job's volume. Such a save also takes a snapshot, so
training may resume inside it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from disttrain_contract.paths import CHECKPOINTS, step_dir_name
from disttrain_runtime.integrations.transformers.best_model import BestModel, record_best_model
from disttrain_runtime.integrations.transformers.loop_state import LoopState
from disttrain_runtime.integrations.transformers.roots import is_custom
from disttrain_runtime.integrations.transformers.saved_files import SavedFiles, are_files_intact, record_files
from disttrain_runtime.integrations.transformers.writer import CheckpointWriter, has_code_around_save, run_extra_save
from disttrain_runtime.recovery.client import Finished, FromSnapshot, Start, get_saved_world_size
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state.rank_state import preserve_rng
from disttrain_runtime.system.durable import copy_with_times
from disttrain_runtime.system.patching import Handler, override_value


@dataclass(eq=False)
class ScriptSaver:
    """Commits the script's saves during one call, and completes the one that a failure has interrupted."""

    trainer: Any
    session: TrainingSession
    loop: LoopState
    writer: CheckpointWriter
    best_model: BestModel
    is_sharded: bool
    is_in_loop: bool = False

    def save(self, original: Handler, *args: Any, **kwargs: Any) -> None:
        trainer = self.trainer
        source = self._locate_script_checkpoint()
        if self.is_in_loop and self.session.is_protecting:
            self._save_and_commit(source, partial(original, *args, **kwargs))
            return
        # The script's SIGTERM handler must not replace the verified checkpoint of this step.
        if trainer.is_world_process_zero():
            _break_hard_links(source)
        original(*args, **kwargs)

    def _save_and_commit(
        self, source: Path, write_source: Callable[[], object], kept: SavedFiles | None = None
    ) -> None:
        """Run a save of the script, and commit its files. With `kept`, an earlier process wrote them. Collective."""
        trainer = self.trainer
        session = self.session

        def save() -> None:
            with session.measure_script_save("" if trainer.args.load_best_model_at_end else 'save_strategy="no"'):
                write_source()
            if self.best_model.is_in(source) and not self.is_sharded and kept is None:
                record_best_model(trainer.model, source)

        if session.group.is_rank_zero and kept is None:
            _break_hard_links(source)
        # Training cannot resume in the middle of a step, where a callback may save.
        if self.writer.can_use_script_checkpoints and not self.loop.is_in_step:
            with (
                override_value(self.loop, "is_script_saving", True),
                override_value(self.loop, "saved_files", None),
                session.save_with_script(source) as draft,
            ):
                began = time.monotonic()
                save()
                session.group.barrier()  # Rank zero records the files of the other ranks too.
                self.loop.saved_files = kept or record_files(
                    source, self._list_own_files(source), time.monotonic() - began
                )
                if draft is not None and kept is not None:
                    session.count_earlier_write(draft, kept.seconds)
                if draft is not None:
                    self.writer.add_to_script_files(draft, source)
            self.share_rotation()
        else:
            save()
            session.request_save(is_snapshot_enough=not has_code_around_save(self.trainer))
        self.best_model.keep(source)

    def _locate_script_checkpoint(self) -> Path:
        return Path(self.trainer._get_output_dir(trial=None), f"checkpoint-{self.trainer.state.global_step}")

    def _list_own_files(self, source: Path) -> Iterator[Path]:
        """Yield the paths in the script's checkpoint that this rank checks in a recovery."""
        if self.session.group.is_rank_zero or self.trainer.args.should_save:
            yield from source.rglob("*")
        elif not self.session.directory.gathers(source):
            yield source / f"rng_state_{self.session.group.rank}.pth"

    def share_rotation(self) -> None:
        """Delete the shards that other pods have of the checkpoints that rank zero has deleted. Collective."""
        if self.trainer.args.save_total_limit:
            self.session.directory.share_deletions(Path(self.trainer._get_output_dir(trial=None)), "checkpoint-[0-9]*")

    def complete(self, saved: SavedFiles | None, start: Start) -> None:
        """Continue from state that was kept inside a save of the script, and so before the `on_save` callbacks.

        The files are written again if they were lost with a pod or changed, as by a callback. In either case they are
        committed, because the failure may have interrupted the commit or the upload. Collective.
        """
        trainer = self.trainer
        if has_code_around_save(self.trainer):
            self.session.checks.add_unchecked("what the subclass's _maybe_log_save_evaluate does around a save")
        if isinstance(start, FromSnapshot) or (self._has_save_callback() and not isinstance(start, Finished)):
            source = self._locate_script_checkpoint()
            if self._can_keep_files(saved, source, start):
                self._save_and_commit(source, partial(self._repeat_push, source), kept=saved)
            else:
                self._save_and_commit(source, partial(run_extra_save, trainer))
            self.loop.send_event("on_save")
        trainer.control.should_save = False

    def _can_keep_files(self, saved: SavedFiles | None, source: Path, start: Start) -> bool:
        """Return whether all ranks find the script's checkpoint as its save has left it. Collective."""
        group, directory = self.session.group, self.session.directory
        is_moved = directory.gathers(source)
        is_resized = get_saved_world_size(start) != group.world_size
        # A commit finds the shards in other pods by the changes of the save, so it would omit unchanged ones.
        if is_resized or (is_moved and self.is_sharded) or not self.writer.can_use_script_checkpoints:
            saved = None
        verified = None
        if group.is_rank_zero and directory.path is not None:
            verified = directory.path / CHECKPOINTS / directory.find_call_name() / step_dir_name(start.step)
        return are_files_intact(group, saved, source, verified, needs_commit=is_moved)

    def _repeat_push(self, source: Path) -> None:
        """Start the upload to the Hub again. It runs in a thread, so the failure may have interrupted it."""
        if self.trainer.args.push_to_hub:
            with preserve_rng():
                self.trainer._push_from_checkpoint(str(source))

    def _has_save_callback(self) -> bool:
        return any(
            is_custom(callback) and getattr(type(callback), "on_save", None) is not TrainerCallback.on_save
            for callback in self.trainer.callback_handler.callbacks
        )


def _break_hard_links(directory: Path) -> None:
    """Give the files of a checkpoint their own copies, because the trainer is about to overwrite them in place."""
    for path in list(directory.rglob("*")):
        with suppress(OSError):  # The verified checkpoint that shares the file then fails its next verification.
            if path.is_file() and path.stat().st_nlink > 1:
                copy = path.with_name(f".{path.name}.disttrain")
                copy_with_times(path, copy, follow_symlinks=True)
                copy.replace(path)
