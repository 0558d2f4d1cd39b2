"""`LoopState`: the state of the trainer's loop that its checkpoints lack, in a form that is the same for all versions.

Training resumes after a step's `on_step_end` callbacks, from a snapshot or from a checkpoint. The work that follows
them in the trainer's loop (logging, evaluation, saving and the end of the epoch) may not have happened yet, and it may
draw random numbers or change the state. A `StepPart` says how far it had come, and the rest is run before the next
step.
"""

from __future__ import annotations

import copy
import json
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from disttrain_contract.compat import IntEnum
from disttrain_runtime.integrations.transformers.data import Batching, EpochPosition
from disttrain_runtime.integrations.transformers.saved_files import SavedFiles
from disttrain_runtime.recovery.data.recorder import DataRecorder
from disttrain_runtime.recovery.global_batch import GlobalBatch
from disttrain_runtime.recovery.saving.save import read_state_file, write_state_file
from disttrain_runtime.recovery.state.dtensors import get_local_tensor
from disttrain_runtime.recovery.state.rank_state import (
    capture_rng,
    from_bytes,
    join_parts,
    restore_rng,
    split_parts,
    to_bytes,
)
from disttrain_runtime.serialization.digests import digest_state, find_differences
from disttrain_runtime.serialization.records import check_version, decode_record, encode_record
from disttrain_runtime.torch_compat.ddp import BucketLayout

TRAINED_FIELDS = (
    "epoch", "global_step", "num_input_tokens_seen", "total_flos", "log_history", "best_metric", "best_global_step",
    "best_model_checkpoint",
)  # fmt: skip
"""The fields of `TrainerState` that training changes."""
_LOSS_ATTRIBUTES = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step")
POSITION_VERSION = 2
"""The version of `SavedLoop`. Increase it with any change to its fields or to their contents."""
_POSITION_NAME = "the position of the Trainer's loop"
_SUMS = struct.Struct("=dd")
"""The loss and the floating-point operations that a rank has accumulated since it last logged them."""


class StepPart(IntEnum):
    """The last thing that is complete after an optimizer step. While `should_save` is set, `on_save` is still due."""

    CALLBACKS = 1
    """The `on_step_end` event."""
    STEP = 2
    """Logging, evaluating and saving."""
    EPOCH = 3
    """The `on_epoch_end` event, and the logging, evaluating and saving after it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedLoop:
    """The state that remains to be restored on this rank when the trainer has set up its loop.

    Attributes:
        common: The result of `LoopState.describe`.
        local: The bytes of `LoopState.capture_local`.
        layout: DDP's buckets.
        trainer_state: The result of `encode_trainer_state`. A checkpoint has it in the trainer's own files instead.
        schedule: The result of `LoopState.get_schedule`. Likewise.
    """

    common: Mapping[str, Any]
    local: Tensor
    layout: BucketLayout | None
    trainer_state: str = "{}"
    schedule: Mapping[str, Any] = field(default_factory=dict)

    def to_position(self) -> dict[str, Any]:
        """Return the fields and the version, for `Capture.position`."""
        return {"version": POSITION_VERSION} | {item.name: getattr(self, item.name) for item in fields(self)}

    @classmethod
    def from_position(cls, position: Mapping[str, Any]) -> SavedLoop:
        """Invert `to_position`.

        Raises:
            StateVersionError: Another release has saved the position.
        """
        check_version(_POSITION_NAME, position, POSITION_VERSION)
        return cls(**{item.name: position[item.name] for item in fields(cls)})

    @property
    def step_part(self) -> StepPart:
        """How far the step had come."""
        return StepPart(self.common["stage"])

    @property
    def global_batch(self) -> GlobalBatch | None:
        """The value of `LoopState.global_batch`. Checkpoints of 0.5 do not have it."""
        values = self.common.get("global_batch")
        return GlobalBatch(**values) if values else None

    @property
    def saved_files(self) -> SavedFiles | None:
        """This rank's record of the script's save, if the state was kept inside one."""
        record = split_parts(to_bytes(self.local))[-1]
        return decode_record(SavedFiles, record) if record else None


def read_saved_loop(checkpoint: Path, rank: int) -> dict[str, Any] | None:
    """Return a rank's `SavedLoop.to_position`, or None if the checkpoint was written before the first step."""
    if (saved := read_state_file(checkpoint)) is None:
        return None
    check_version(_POSITION_NAME, saved, POSITION_VERSION)
    local = saved["locals"][rank % len(saved["locals"])]
    return SavedLoop(common=saved["common"], local=local, layout=saved["layout"]).to_position()


def write_saved_loop(
    draft: Path, common: Mapping[str, Any], locals_: Sequence[bytes], layout: BucketLayout | None
) -> None:
    """Add the result of `LoopState.describe` and each rank's `LoopState.capture_local` to a checkpoint."""
    tensors = [from_bytes(local) for local in locals_]
    write_state_file(draft, {"version": POSITION_VERSION, "common": common, "locals": tensors, "layout": layout})


def encode_trainer_state(state: Any, names: Sequence[str]) -> str:
    """Return fields of a `TrainerState` as in trainer_state.json. A long `log_history` is copied fastest as text."""

    def convert(value: Any) -> Any:
        if not hasattr(value, "tolist"):
            raise TypeError(f"trainer.state holds a {type(value).__name__}; log only numbers and strings")
        return value.tolist()

    return json.dumps(_get_attributes(state, names), default=convert)


class LoopState:
    """The state of one rank's loop. The hooks of a `TrainerCall` keep the attributes up to date.

    Attributes:
        loss: The sum of the losses since the last log, as a scalar tensor.
        global_batch: The division of the data that another number of ranks can keep, or None if none can.
        is_resized: Whether earlier steps had another number of samples.
        describe_updates: Returns the result of `ResizeProof.save`.
        describe_hyperparameters: Returns the result of `InitialHyperparameters.save`.
        is_exhausted: Whether the current epoch has no more batches.
        is_epoch_ending: Whether `on_epoch_end` has been sent for the current epoch.
        saved_files: The record of the script's save, from the end of its writes to the end of its snapshot.
        layout: DDP's buckets.
    """

    def __init__(self, trainer: Any, recorder: DataRecorder) -> None:
        self._trainer = trainer
        self.recorder = recorder
        self.position = EpochPosition()
        self.batching = Batching(samples_per_batch=1, batches_per_step=1, batches_per_epoch=1)
        self.global_batch: GlobalBatch | None = None
        self.loss = torch.zeros(())
        self.grad_norm: Tensor | float | None = None
        self.learning_rate: float | None = None
        self.is_resized = False
        self.describe_updates: Callable[[], str] = str
        self.describe_hyperparameters: Callable[[], str] = str
        self.is_exhausted = False
        self.is_epoch_ending = False
        self.is_in_step = self.is_script_saving = self.has_finished = False
        self.saved_files: SavedFiles | None = None
        self.layout: BucketLayout | None = None

    @property
    def loader(self) -> Any:
        """The training data loader."""
        return self._trainer.callback_handler.train_dataloader

    @property
    def step_part(self) -> StepPart:
        """How far the current step has come."""
        if self.is_epoch_ending:
            return StepPart.EPOCH
        return StepPart.STEP if self.is_script_saving else StepPart.CALLBACKS

    def send_event(self, event: str) -> None:
        """Call the callbacks without the hooks of the `TrainerCall`."""
        trainer = self._trainer
        handler = trainer.callback_handler
        trainer.control = getattr(type(handler), event)(handler, trainer.args, trainer.state, trainer.control)

    def record_grad_norm(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a function that returns the norm of the gradients, and keep its result."""
        self.grad_norm = original(*args, **kwargs)
        return self.grad_norm

    def start_epoch(self, position: EpochPosition) -> None:
        """Record that the trainer is about to iterate over its loader, and skips to `position` by itself."""
        self.position = position
        self.is_exhausted = False
        self.is_epoch_ending = False
        self.recorder.start_epoch(self.loader, position.batches)

    def capture_local(self) -> bytes:
        """Return the state that differs between the ranks. This waits for the device."""
        sums = _SUMS.pack(float(self.loss), self._trainer.current_flos)
        return join_parts(
            capture_rng(), self.recorder.capture(), sums, encode_record(self.saved_files) if self.saved_files else b""
        )

    def describe(self) -> dict[str, Any]:
        """Return the state that is equal on all ranks and that the trainer's own checkpoint lacks."""
        trainer = self._trainer
        step_part = self.step_part
        control = dict(vars(trainer.control))
        if step_part >= StepPart.STEP:
            control.update(should_log=False, should_evaluate=False)
        return {
            "stage": int(step_part),
            "position": asdict(self.position),
            "batching": asdict(self.batching),
            "global_batch": self.global_batch and asdict(self.global_batch),
            "is_resized": self.is_resized,
            "updates": self.describe_updates(),  # Checkpoints of 0.6 do not have it.
            "hyperparameters": self.describe_hyperparameters(),  # Nor do they have this.
            "max_steps": trainer.state.max_steps,
            "control": control,
            "losses": _get_attributes(trainer, _LOSS_ATTRIBUTES),
            "grad_norm": get_local_tensor(self.grad_norm),
            "learning_rate": self.learning_rate,
        }

    def get_schedule(self) -> dict[str, Any]:
        """Return the live state of the scheduler, and the learning rates."""
        trainer = self._trainer
        rates = [group["lr"] for group in trainer.optimizer.param_groups]
        return {"scheduler": trainer.lr_scheduler.state_dict(), "learning_rates": rates}

    def restore_schedule(self, schedule: Mapping[str, Any]) -> None:
        """Load the result of `get_schedule`."""
        trainer = self._trainer
        trainer.lr_scheduler.load_state_dict(copy.deepcopy(schedule["scheduler"]))
        for group, rate in zip(trainer.optimizer.param_groups, schedule["learning_rates"], strict=True):
            group["lr"] = copy.deepcopy(rate)

    def compare_schedule(self, schedule: Mapping[str, Any]) -> list[str]:
        """Return where the live state differs from a result of `get_schedule`, unless that is empty."""
        return find_differences(digest_state(schedule), digest_state(self.get_schedule())) if schedule else []

    def restore(self, saved: SavedLoop, *, is_finished: bool) -> StepPart:
        """Restore all but the position, and return how far the last step had come.

        A run that had made its last step continues if it now has more steps, unless `is_finished` is set.
        """
        trainer = self._trainer
        common = saved.common
        rng, record, sums, _ = split_parts(to_bytes(saved.local))
        self.recorder.load(record)
        restore_rng(rng)
        loss, trainer.current_flos = _SUMS.unpack(sums)
        self.loss.fill_(loss)
        vars(trainer).update(common["losses"])
        vars(trainer.control).update(common["control"])
        self.grad_norm = common["grad_norm"]
        self.learning_rate = common["learning_rate"]
        step_part = saved.step_part
        if trainer.state.global_step >= trainer.state.max_steps or is_finished:
            trainer.control.should_training_stop = True
        elif trainer.state.global_step >= common["max_steps"]:
            trainer.control.should_training_stop = False
            if self.position.batches < self.batching.batches_per_epoch:
                step_part = min(step_part, StepPart.STEP)
        self.is_exhausted = False
        self.is_epoch_ending = step_part is StepPart.EPOCH
        return step_part


def _get_attributes(owner: Any, names: Sequence[str]) -> dict[str, Any]:
    return {name: getattr(owner, name) for name in names if hasattr(owner, name)}
