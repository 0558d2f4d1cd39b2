"""`LoopState`: what the trainer's loop knows and its checkpoints lack, in a form that is the same for all versions.

Training resumes just after an optimizer step, from memory or from a checkpoint. What follows that step in the trainer's
loop (callbacks, logging, evaluation, saving and the end of the epoch) may not have happened yet, and it may draw random
numbers or change the state. A `StepStage` says how far it had come, and the rest is run before the next step.
"""

from __future__ import annotations

import copy
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from disttrain_contract.compat import IntEnum
from disttrain_runtime.checkpoint.manager import StartingPoint
from disttrain_runtime.integrations.transformers.data import Batching, EpochPosition
from disttrain_runtime.recovery.data.recorder import DataRecorder
from disttrain_runtime.recovery.dtensors import get_local_tensor
from disttrain_runtime.recovery.rank_state import (
    capture_rng,
    from_bytes,
    join_parts,
    restore_rng,
    split_parts,
    to_bytes,
)
from disttrain_runtime.recovery.save import read_state_file, write_state_file
from disttrain_runtime.serialization.digests import digest_state, find_differences
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.torch_compat.ddp import BucketLayout

_STATE_FIELDS = (
    "epoch", "global_step", "num_input_tokens_seen", "total_flos", "log_history", "best_metric", "best_global_step",
    "best_model_checkpoint",
)  # fmt: skip
"""The fields of `TrainerState` that training changes."""
_LOSS_ATTRIBUTES = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step")
_MEMORY_ONLY = ("state", "scheduler", "learning_rates")
"""The parts of a snapshot that a checkpoint has in the trainer's own files."""
_SUMS = struct.Struct("=dd")
"""The loss and the floating-point operations that a rank has accumulated since it last logged them."""


class StepStage(IntEnum):
    """The last thing that is complete after an optimizer step."""

    UPDATE = 0
    CALLBACKS = 1
    """The `on_step_end` event."""
    STEP = 2
    """Logging, evaluating and saving."""
    EPOCH = 3
    """The `on_epoch_end` event, and the logging, evaluating and saving after it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedLoop:
    """What remains to be restored on this rank when the trainer has set up its loop."""

    snapshot: Mapping[str, Any]
    local: bytes
    layout: BucketLayout | None


def read_saved_loop(checkpoint: StartingPoint, rank: int) -> SavedLoop | None:
    """Return the state of the loop, or None at the beginning and at a checkpoint that the script names."""
    if checkpoint.path is None or not checkpoint.is_verified:
        return None
    if (saved := read_state_file(checkpoint.path)) is None:
        return None
    local = to_bytes(saved["locals"][rank % len(saved["locals"])])
    return SavedLoop(snapshot=saved["snapshot"], local=local, layout=saved["layout"])


def write_saved_loop(
    draft: Path, snapshot: Mapping[str, Any], locals_: Sequence[bytes], layout: BucketLayout | None
) -> None:
    """Add a snapshot and each rank's `LoopState.capture_local` to a checkpoint."""
    loop = {name: value for name, value in snapshot.items() if name not in _MEMORY_ONLY}
    if loop["grad_norm"] is not None:
        loop["grad_norm"] = float(loop["grad_norm"])
    write_state_file(draft, {"snapshot": loop, "locals": [from_bytes(local) for local in locals_], "layout": layout})


def get_rng(local: bytes) -> bytes:
    """Return the state of the generators from the result of `LoopState.capture_local`."""
    return split_parts(local)[0]


class LoopState:
    """The state of one rank's loop. The hooks of a `TrainerCall` keep the attributes up to date.

    Attributes:
        loss: The sum of the losses since the last log, as a scalar tensor.
        is_resized: Whether earlier steps had another number of samples.
        is_exhausted: Whether the current epoch has no more batches.
        is_epoch_ending: Whether `on_epoch_end` has been sent for the current epoch.
    """

    def __init__(self, trainer: Any, recorder: DataRecorder) -> None:
        self._trainer = trainer
        self.recorder = recorder
        self.position = EpochPosition()
        self.batching = Batching(samples_per_batch=1, batches_per_step=1, batches_per_epoch=1)
        self.loss = torch.zeros(())
        self.grad_norm: Tensor | float | None = None
        self.learning_rate: float | None = None
        self.is_resized = False
        self.is_exhausted = False
        self.is_epoch_ending = False

    @property
    def loader(self) -> Any:
        """The training data loader."""
        return self._trainer.callback_handler.train_dataloader

    def start_epoch(self, position: EpochPosition) -> None:
        """Record that the trainer is about to iterate over its loader, and skips to `position` by itself."""
        self.position = position
        self.is_exhausted = False
        self.is_epoch_ending = False
        self.recorder.start_epoch(self.loader, position.batches)

    def capture_local(self) -> bytes:
        """Return the state that differs between the ranks."""
        return self.start_capture()()

    def start_capture(self) -> Callable[[], bytes]:
        """Start `capture_local`, without waiting for the device."""
        loss = HostCopy([self.loss])
        flos = self._trainer.current_flos
        return lambda: join_parts(capture_rng(), self.recorder.capture(), _SUMS.pack(float(loss.read()[0]), flos))

    def describe(self, stage: StepStage) -> dict[str, Any]:
        """Return the state that is equal on all ranks and that the trainer's own checkpoint lacks."""
        trainer = self._trainer
        control = dict(vars(trainer.control))
        if stage >= StepStage.STEP:
            control.update(should_log=False, should_evaluate=False, should_save=False)
        return {
            "stage": int(stage),
            "position": asdict(self.position),
            "batching": asdict(self.batching),
            "is_resized": self.is_resized,
            "max_steps": trainer.state.max_steps,
            "control": control,
            "losses": _copy_attributes(trainer, _LOSS_ATTRIBUTES),
            "grad_norm": self.grad_norm,
            "learning_rate": self.learning_rate,
        }

    def take_snapshot(self, stage: StepStage) -> dict[str, Any]:
        """Return the small state for a recovery from memory. It costs tens of microseconds."""
        trainer = self._trainer
        return self.describe(stage) | {
            "grad_norm": get_local_tensor(self.grad_norm),
            "state": _copy_attributes(trainer.state, _STATE_FIELDS),
            "scheduler": copy.deepcopy(trainer.lr_scheduler.state_dict()),
            "learning_rates": [copy.deepcopy(group["lr"]) for group in trainer.optimizer.param_groups],
        }

    def restore_schedule(self, snapshot: Mapping[str, Any]) -> None:
        """Restore the scheduler and the learning rates from the result of `take_snapshot`."""
        trainer = self._trainer
        trainer.lr_scheduler.load_state_dict(copy.deepcopy(snapshot["scheduler"]))
        for group, rate in zip(trainer.optimizer.param_groups, snapshot["learning_rates"], strict=True):
            group["lr"] = copy.deepcopy(rate)

    def compare_schedule(self, snapshot: Mapping[str, Any]) -> list[str]:
        """Return where the scheduler and the learning rates differ from a snapshot, if it has them."""
        if "scheduler" not in snapshot:
            return []
        trainer = self._trainer
        rates = [group["lr"] for group in trainer.optimizer.param_groups]
        live = {"scheduler": trainer.lr_scheduler.state_dict(), "learning_rates": rates}
        return find_differences(digest_state({name: snapshot[name] for name in live}), digest_state(live))

    def restore(self, saved: SavedLoop, *, is_finished: bool) -> StepStage:
        """Restore all but the position, and return how far the last step had come.

        A run that had made its last step continues if it now has more steps, unless `is_finished` is set.
        """
        trainer = self._trainer
        snapshot = saved.snapshot
        rng, record, sums = split_parts(saved.local)
        self.recorder.load(record)
        restore_rng(rng)
        loss, trainer.current_flos = _SUMS.unpack(sums)
        self.loss.fill_(loss)
        vars(trainer).update(snapshot["losses"])
        vars(trainer.control).update(snapshot["control"])
        self.grad_norm = snapshot["grad_norm"]
        self.learning_rate = snapshot["learning_rate"]
        stage = StepStage(snapshot["stage"])
        if trainer.state.global_step >= trainer.state.max_steps or is_finished:
            trainer.control.should_training_stop = True
        elif trainer.state.global_step >= snapshot["max_steps"]:
            trainer.control.should_training_stop = False
            if self.position.batches < self.batching.batches_per_epoch:
                stage = min(stage, StepStage.STEP)
        self.is_exhausted = False
        self.is_epoch_ending = stage is StepStage.EPOCH
        return stage


def _copy_attributes(owner: Any, names: Sequence[str]) -> dict[str, Any]:
    return {name: copy.copy(getattr(owner, name)) for name in names if hasattr(owner, name)}
