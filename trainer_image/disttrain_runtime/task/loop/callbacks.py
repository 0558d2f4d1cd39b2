"""Calls the callbacks of a `Task`, and steps the schedules that are driven by a metric.

Both may change state that recovery restores, so each step and each evaluation must affect that state exactly once.
`on_step` is therefore part of the optimizer's update. An evaluation comes after the snapshot of its step, so the
state records which evaluation it has seen last, and a restored job repeats one that it has not.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

from disttrain_contract.env import EvaluationConfig
from disttrain_contract.history import LOSS as TRAINING_LOSS
from disttrain_contract.stall import Phase
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import LOSS, Task, TaskEvent
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.loop.step_metrics import LEARNING_RATE
from disttrain_runtime.task.strategies.strategy import Strategy

_STATE_NAME = "metric_feedback"


class TaskCallbacks:
    """Passes the results of steps and evaluations to the task's own code.

    Args:
        task: Provides the callbacks.
        strategy: Provides the schedules, and saves the state of this object. It must not have joined a group yet.
        evaluation: The job's evaluation settings.
        steps_per_epoch: The length of an epoch, if the data has epochs.

    Attributes:
        interval: The number of steps between evaluations, and between steps of a metric-driven schedule. 0 is never.

    Raises:
        TaskError: A schedule needs a metric that the job cannot provide.
    """

    def __init__(
        self, task: Task, strategy: Strategy, evaluation: EvaluationConfig, steps_per_epoch: int | None
    ) -> None:
        self._task = task
        self._strategy = strategy
        schedules = strategy.state.metric_schedules
        self.interval = evaluation.every_steps or (steps_per_epoch if schedules else 0) or 0
        self._follows_training_loss = bool(schedules) and task.eval_data is None
        self._metrics = [_select_metric(schedule, evaluation) for schedule in schedules]
        if schedules and not self.interval:
            raise TaskError(
                f"Task: schedule: {type(schedules[0]).__name__} steps once per epoch, but train_data has no epochs. "
                "Set spec.evaluation.everySteps"
            )
        if self._follows_training_loss and not strategy.reports_loss:
            raise TaskError(
                f"Task: schedule: without eval_data, {type(schedules[0]).__name__} follows the training loss, which "
                "strategy.privacy does not release. Add eval_data, or choose another schedule"
            )
        # The replicas of the other methods do not wait for each other in every step.
        has_loss = strategy.reports_loss and not strategy.sync.has_local_steps
        self._needs_loss = self._follows_training_loss or (task.on_step is not None and has_loss)
        self._step_loss = [0.0, 0.0]
        """The weighted sum of the losses of the current step, and the sum of the weights."""
        self._interval_loss = [0.0, 0.0]
        self._evaluated_step = -1
        self._has_state = bool(schedules) or bool(strategy.extra_state and task.on_evaluation is not None)
        if self._has_state:
            strategy.extra_state.register(_STATE_NAME, self)

    def state_dict(self) -> dict[str, Any]:
        """Return which results the schedules and the extra state have seen."""
        return {"evaluated_step": self._evaluated_step, "interval_loss": list(self._interval_loss)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the result of `state_dict`."""
        self._evaluated_step = state["evaluated_step"]
        self._interval_loss = list(state["interval_loss"])

    def needs_evaluation(self, step: int) -> bool:
        """Return whether the state depends on evaluations, and has not seen this step's evaluation."""
        return self._has_state and self._evaluated_step != step

    def after_backward(self, batch: Batch, loss: Tensor) -> None:
        """Compute the loss of the global batch if anything uses it. Collective."""
        if self._needs_loss:
            weight = batch.loss_weight if self._strategy.dp_info.owns_loss else 0.0
            self._strategy.hooks.enter(Phase.BACKWARD)
            self._step_loss = list(self._strategy.group.sum_floats([float(loss) * weight, weight]))

    def after_update(self, step: int) -> None:
        """Finish the update that completes `step` steps. This needs no communication."""
        if self._follows_training_loss:
            total, weight = self._interval_loss = [
                a + b for a, b in zip(self._interval_loss, self._step_loss, strict=True)
            ]
            if step % self.interval == 0:
                self._step_schedules({LOSS: total / weight} if weight else {})
                self._interval_loss = [0.0, 0.0]
        if self._task.on_step is not None:
            (total, weight) = self._step_loss
            rate = self._strategy.learning_rate
            metrics = ({TRAINING_LOSS: total / weight} if weight else {}) | (
                {} if rate is None else {LEARNING_RATE: rate}
            )
            self._call(self._task.on_step, step, metrics)

    def after_evaluation(self, step: int, metrics: Mapping[str, float], *, is_periodic: bool) -> None:
        """Pass on the result of an evaluation, unless the state has seen it before a failure."""
        if self._has_state and self._evaluated_step == step:
            return
        if self._task.on_evaluation is not None:
            self._strategy.hooks.enter(Phase.BETWEEN_STEPS)
            self._call(self._task.on_evaluation, step, metrics)
        if is_periodic:
            self._step_schedules(metrics)
        self._evaluated_step = step

    def finish(self, step: int, metrics: Mapping[str, float]) -> None:
        """Call `on_end`, and wait until it has returned on all ranks. Collective."""
        if self._task.on_end is not None:
            self._strategy.hooks.enter(Phase.BETWEEN_STEPS)
            self._call(self._task.on_end, step, metrics)
            self._strategy.group.barrier()

    def _step_schedules(self, metrics: Mapping[str, float]) -> None:
        for schedule, name in zip(self._strategy.state.metric_schedules, self._metrics, strict=True):
            if name in metrics:
                schedule.step(metrics[name])  # type: ignore[arg-type]

    def _call(self, callback: Callable[[TaskEvent], object], step: int, metrics: Mapping[str, float]) -> None:
        parameters = list(self._strategy.model.parameters())
        flags = [parameter.requires_grad for parameter in parameters]
        with self._strategy.plan.watch_task_code():
            callback(TaskEvent(step=step, metrics=dict(metrics), is_rank_zero=self._strategy.group.is_rank_zero))
        if callback is not self._task.on_end and flags != [parameter.requires_grad for parameter in parameters]:
            raise TaskError(
                f"Task: a callback has changed requires_grad after step {step}, but which parameters are trained must "
                "not change, because replicas would not average their gradients and a recovery would undo it. Put "
                "those parameters into a group of the optimizer whose schedule gives it a learning rate of 0 while it "
                "should be frozen"
            )


def _select_metric(schedule: object, evaluation: EvaluationConfig) -> str:
    """Return the name of the metric that improves in the direction that a schedule expects."""
    mode = getattr(schedule, "mode", evaluation.mode)
    if evaluation.metric is not None and mode == evaluation.mode:
        return evaluation.metric
    if mode == "max":
        raise TaskError(
            f"Task: schedule: {type(schedule).__name__} has mode 'max', but it would get the loss. Set "
            "spec.evaluation.metric to the metric that it should follow, and spec.evaluation.mode to max"
        )
    return LOSS
