"""`TrainerResumer`: loads the state from which a call of `Trainer.train` continues.

The trainer loads the weights and the optimizer of a checkpoint during its set-up, through the `load_` hooks. The call
then has the remaining state restored and the last step completed, at the point that its kind of loop permits.
"""

from __future__ import annotations

import io
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME

from disttrain_contract.stall import Phase
from disttrain_runtime.integrations.transformers import weights
from disttrain_runtime.integrations.transformers.loop_state import LoopState, SavedLoop, StepPart
from disttrain_runtime.integrations.transformers.progress import report_not_restored
from disttrain_runtime.integrations.transformers.roots import follow_evaluation_loaders
from disttrain_runtime.integrations.transformers.script_saves import ScriptSaver
from disttrain_runtime.rank.checks import Check, Deviation
from disttrain_runtime.recovery.client import (
    Finished,
    Fresh,
    FromScript,
    FromSnapshot,
    Start,
    get_saved_world_size,
    has_optimizers,
)
from disttrain_runtime.recovery.data.passes import OtherLoaders
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state.rank_state import capture_rng, restore_rng
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.training_calls.hyperparameters import InitialHyperparameters

_RESTORE_LOCATION = Patch("torch.serialization:default_restore_location", feature=Feature.TRAINER, scope=Scope.BLOCK)


@dataclass(eq=False)
class TrainerResumer:
    """The start of one call, and the state that remains to be restored."""

    trainer: Any
    session: TrainingSession
    loop: LoopState
    saver: ScriptSaver
    is_sharded: bool
    ignored_keys: list[str] | None
    """The call's `ignore_keys_for_eval`."""
    start: Start = field(default_factory=Fresh)
    saved: SavedLoop | None = None
    has_new_hyperparameters: bool = False
    is_past_set_up: bool = False

    def __post_init__(self) -> None:
        self._hyperparameters = InitialHyperparameters(self.session)
        self.loop.describe_hyperparameters = self._hyperparameters.save
        trainer = self.trainer
        self.other_loaders = OtherLoaders(lambda: [trainer.callback_handler.train_dataloader])

    @property
    def _is_snapshot_pending(self) -> bool:
        """Whether the state comes from a snapshot that has not been loaded yet."""
        return isinstance(self.start, FromSnapshot) and self.saved is not None

    @property
    def is_restored_result(self) -> bool:
        """Whether the call had finished before this process was started."""
        return isinstance(self.start, Finished)

    def check_world_size(self, path: Path) -> None:
        """Report the data position of a checkpoint without a `SavedLoop` as lost if other ranks wrote it."""
        world_size = self.trainer.args.world_size
        saved = get_saved_world_size(self.start) or len(list(path.glob("rng_state*.pth"))) or world_size
        if saved != world_size and not self.is_restored_result:
            reason = f"{path} was written by {saved} ranks and there are now {world_size}"
            report_not_restored(self.session, "the data position", reason, Check.DATA_POSITION, kind=Deviation.CHOSEN)

    def load_weights(self, original: Handler, checkpoint: str, *args: Any, **kwargs: Any) -> None:
        """Load all weights of the checkpoint from which training resumes, and change nothing else."""
        if self._is_snapshot_pending:
            return
        if self.is_sharded or self.loop.has_finished:  # A subclass may also load its best model with this method.
            original(checkpoint, *args, **kwargs)
            return
        model = self.trainer.model
        path = Path(checkpoint)
        rng = capture_rng()
        flags = [(parameter, parameter.requires_grad) for parameter in model.parameters()]
        with weights.convert_loaded_weights(model, path, fits_buffers=not isinstance(self.start, FromScript)) as names:
            # The trainer cannot load an adapter that `PreTrainedModel.add_adapter` has added.
            if not (vars(model).get("_hf_peft_config_loaded") and (path / weights.OMITTED_WEIGHTS_FILE).exists()):
                original(checkpoint, *args, **kwargs)
        names.accepted |= weights.load_omitted_weights(model, path)
        restore_rng(rng)
        for parameter, flag in flags:
            parameter.requires_grad_(flag)
        if isinstance(self.start, FromScript) and (missing := names.find_missing(model, path)):
            lost = f"the weights {summarize_names(missing)}"  # The script has asked for this checkpoint.
            report_not_restored(self.session, lost, f"{path} lacks them", Check.WEIGHTS, kind=Deviation.CHOSEN)

    def load_engine(self, original: Handler, *args: Any, **kwargs: Any) -> None:
        """Let DeepSpeed load a checkpoint, unless the state comes from a snapshot."""
        if not self._is_snapshot_pending:
            original(*args, **kwargs)

    def load_optimizer(self, original: Handler, checkpoint: str | None) -> None:
        """Load to `cpu` where older versions of transformers ask for `cpu:0`, which torch rejects."""
        self.read_hyperparameters()
        if self._is_snapshot_pending:
            return
        has_no_optimizer = (
            self.saved is not None and not self.is_sharded and not Path(checkpoint or "", OPTIMIZER_NAME).exists()
        )
        if checkpoint and (has_optimizers(self.start) or has_no_optimizer) and not self.trainer.is_deepspeed_enabled:
            self.trainer.lr_scheduler.load_state_dict(torch.load(Path(checkpoint, SCHEDULER_NAME), weights_only=True))
            rates: list[Any] = getattr(self.trainer.lr_scheduler, "get_last_lr", list)() if has_no_optimizer else []
            for group, rate in zip(self.trainer.optimizer.param_groups, rates, strict=False):
                group["lr"] = deepcopy(rate)
            return

        def restore_location(restore: Handler, storage: Any, location: str) -> Any:
            return restore(storage, "cpu" if location.startswith("cpu:") else location)

        with _RESTORE_LOCATION.apply(restore_location):
            original(checkpoint)

    def read_hyperparameters(self) -> None:
        """Record the optimizer's settings before the trainer loads a checkpoint, or else before training begins."""
        if not self.trainer.is_deepspeed_enabled:  # Its engine has already loaded the checkpoint.
            self._hyperparameters.read([self.trainer.optimizer])

    def check_scheduler(self) -> None:
        """Report a scheduler that the trainer can save but not load."""
        file = io.BytesIO()
        try:
            torch.save(self.trainer.lr_scheduler.state_dict(), file)
            torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        except Exception as error:
            self.session.status.add_problem(
                f"the state of the learning rate scheduler (loading it raises {type(error).__name__})",
                "Return only tensors, numbers, strings, lists and dicts from its state_dict()",
                Deviation.REPORTING,  # Snapshots do not need that file, and loading it fails instead of losing state.
            )

    def restore(self, saved: SavedLoop) -> StepPart:
        """Restore and check the state that the trainer has not loaded, and return how far the last step had come."""
        step_part = self.loop.restore(saved, is_finished=self.is_restored_result)
        self.session.restore()  # Not earlier, because the set-up hooks must see the initial weights.
        self.saved = None
        for loaders in (self.other_loaders, follow_evaluation_loaders(self.trainer)):
            if loaders is not None and not self.is_restored_result:
                loaders.report_unknown(self.session.checks)
        if names := self.loop.compare_schedule(saved.schedule):
            self.session.checks.add_not_restored(f"the learning rate schedule ({summarize_names(names)})")
        if not self.is_restored_result:
            self.has_new_hyperparameters = self._hyperparameters.apply(
                saved.common.get("hyperparameters", ""), [self.trainer.optimizer], [self.trainer.lr_scheduler]
            )
        self.session.status.enter_phase(Phase.BETWEEN_STEPS)
        return step_part

    def complete_step(self, saved: SavedLoop, log_save_evaluate: Callable[[], None]) -> None:
        """Run the work that was still to follow the restored step, other than the end of its epoch."""
        self.is_past_set_up = True
        if saved.step_part is StepPart.CALLBACKS:
            log_save_evaluate()
        elif self.trainer.control.should_save:
            self.saver.complete(saved.saved_files, self.start)

    def log_save_evaluate(self, start_time: float) -> None:
        """Log, evaluate and save as the callbacks have asked after the restored step."""
        loop = self.loop
        model = self.trainer.model_wrapped
        self.trainer._maybe_log_save_evaluate(
            loop.loss,
            loop.grad_norm,
            model,
            None,
            loop.position.epoch,
            self.ignored_keys,
            start_time,
            learning_rate=loop.learning_rate,
        )
