"""Reports the progress of a call of `Trainer.train`, and the state that a resume has not restored."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from disttrain_runtime.integrations.transformers.loop_state import LoopState
from disttrain_runtime.rank.checks import Check, Deviation
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.system.patching import Handler

_UNREPORTED_LOGS = frozenset({"epoch", "total_flos"})
_TIMING_SUFFIXES = ("_runtime", "_per_second", "_preparation_time")


@dataclass(eq=False)
class ProgressReporter:
    """Copies the trainer's loss, position and logs to the status of the job."""

    trainer: Any
    session: TrainingSession
    loop: LoopState
    step_loss: Tensor | None = None
    """The sum of the losses of the current step's batches."""

    def record_step(self) -> None:
        batching = self.loop.batching
        progress = self.session.status.progress
        if self.step_loss is not None:
            progress.add_loss(self.step_loss, 1, self.session.step)
            progress.add_samples(batching.samples_per_batch * batching.batches_per_step)
            self.step_loss = None
        self.update_position()

    def update_position(self) -> None:
        state = self.trainer.state
        self.session.status.set_position(total_steps=state.max_steps, epoch=max(0, math.ceil(state.epoch or 0) - 1))

    def on_log(self, original: Handler, args: Any, state: Any, control: Any, logs: Any, **kwargs: Any) -> Any:
        self.record_metrics(logs)
        self.session.status.log_metrics(state.global_step, _select_metrics(logs))
        return original(args, state, control, logs, **kwargs)

    def record_metrics(self, logs: Mapping[str, Any]) -> None:
        metrics = _select_metrics(logs).items()
        self.session.status.update_metrics({name: value for name, value in metrics if name != "loss"})


def report_not_restored(
    session: TrainingSession, state: str, reason: str, *parts: Check, kind: Deviation = Deviation.INCOMPLETE
) -> None:
    """Say in the status that the result differs from the result of an undisturbed run."""
    session.status.add_note(f"{state} could not be restored: {reason}")
    session.checks.add_not_restored(f"{state} ({reason})", *parts, kind=kind)


def _select_metrics(logs: Mapping[str, Any]) -> dict[str, float]:
    return {
        name: float(value)
        for name, value in logs.items()
        if isinstance(value, int | float) and name not in _UNREPORTED_LOGS and not name.endswith(_TIMING_SUFFIXES)
    }
