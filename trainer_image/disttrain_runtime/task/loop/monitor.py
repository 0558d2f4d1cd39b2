"""`TaskMonitor`: the work of a `Task` at sync points besides recovery: evaluation, early stopping and metrics.

All ranks call it at the same points. Rank zero reports the metrics to the agent, which writes the job's history. It
also draws the conclusions from the evaluations, and shares them with the others.
"""

from __future__ import annotations

from dataclasses import replace

from torch import Tensor

from disttrain_contract.messages import EarlyTermination, Progress
from disttrain_contract.stall import Phase
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import SaveReason
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.task import Task
from disttrain_runtime.task.loop.callbacks import TaskCallbacks
from disttrain_runtime.task.loop.early_stop import check_early_stop, find_best, rank_evaluations
from disttrain_runtime.task.loop.evaluate import evaluate
from disttrain_runtime.task.loop.evaluation_stop import EvaluationStop, EvaluationStoppedError
from disttrain_runtime.task.loop.evaluations import Evaluations
from disttrain_runtime.task.loop.state import TaskState
from disttrain_runtime.task.loop.step_metrics import StepMetrics
from disttrain_runtime.task.loop.stream import Stream
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.task.strategies.strategy import Strategy

HISTORY_POINTS = 50
"""The number of training steps that a run records. This is enough for a curve and costs no measurable time."""


class TaskMonitor:
    """Evaluates a task and records its metrics.

    Attributes:
        eval_metrics: The result of the latest evaluation in this process.
        total_steps: The step at which training ends. Early stopping and a privacy budget lower it on all ranks.
    """

    def __init__(
        self,
        task: Task,
        strategy: Strategy,
        order: SampleOrder | Stream,
        runtime: RankRuntime,
        callbacks: TaskCallbacks,
        evaluations: Evaluations,
        session: TrainingSession,
        state: TaskState,
    ) -> None:
        config = runtime.config
        self._session = session
        self._state = state
        self._checkpoints = state.checkpoints
        self._task = task
        self.total_steps = task.total_steps
        self._strategy = strategy
        self._order = order
        self._runtime = runtime
        self._callbacks = callbacks
        self._evaluate_every = callbacks.interval if task.eval_data is not None else 0
        self._record_every = max(1, task.total_steps // HISTORY_POINTS) if config.job_dir is not None else 0
        self._config = config.run.evaluation
        self._evaluations = evaluations
        self._step_metrics = StepMetrics(strategy, session.status, session.group.open_channel())
        self.eval_metrics: dict[str, float] = {}
        self._last_evaluated_step: int | None = None
        self._early_termination: EarlyTermination | None = None

    @property
    def is_complete(self) -> bool:
        """Whether `total_steps` has been reached."""
        return self._session.step >= self.total_steps

    def record_step(self, step: int, loss: Tensor, weight: float) -> None:
        """Record this rank's mean loss of `step`. `weight` is 0 if another rank counts that loss. Collective."""
        if weight and self._strategy.reports_loss:
            self._session.status.progress.add_loss(loss, weight, step)
        if not self._strategy.is_sync_step(step):
            return
        self._evaluations.due_step = step if self.is_complete or self._is_evaluation_due(step) else None
        if self._record_every and self._strategy.is_interval_due(self._record_every, step):
            self._step_metrics.log(step, loss, weight)

    def begin(self) -> None:
        """Find out where training ends, and finish the evaluation of the restored step. Collective."""
        evaluations = self._evaluations
        step = self._session.step
        if limit := self._strategy.begin(self._runtime.config, step):
            self.total_steps, self._early_termination = limit.step, limit.ending
        # Up to 0.7.0, all slices had the same masks, and the state of a task had no record of its settings.
        if step and self._strategy.plan.draws_in_slices and not self._session.origins.saved.hyperparameters:
            self._session.report_edit("the separate dropout masks of the tensor-parallel ranks")
        self._runtime.heartbeat.enter(Phase.STATE_TRANSFER)
        group = self._session.group
        self._protect_best()
        is_due = self._is_evaluation_due(step) or evaluations.due_step == step
        is_missing = is_due and not evaluations.has_result(step)
        is_missing |= self._is_evaluation_due(step) and self._callbacks.needs_evaluation(step)
        should_stop = group.is_rank_zero and self._check_early_stop() is not None
        is_missing, should_stop = map(bool, group.all_reduce_max([is_missing, should_stop]))
        if should_stop:
            self._stop_early()
        if is_missing:  # The snapshot and the checkpoint of a step precede its evaluation.
            self._evaluate(is_final=self.is_complete)
        elif is_due and self._task.eval_data is not None:  # The failure may have prevented the save of the best step.
            self._conclude_evaluation()

    def flush_history(self) -> None:
        """Wait until the recorded steps have been reported. Collective."""
        self._step_metrics.flush()

    def evaluate_if_due(self) -> None:
        """Evaluate and report the result, after any checkpoint of this step. Collective."""
        step = self._session.step
        if not self._is_evaluation_due(step):
            return
        self._evaluate(is_final=False)
        self._session.status.report(step, is_final=False)

    def finish(self) -> None:
        """Evaluate the result, and call `Task.on_end`. Collective."""
        self._evaluate(is_final=True)
        self._session.finish_steps()
        self._callbacks.finish(self._session.step, self.eval_metrics)

    def extend_progress(self, progress: Progress, is_final: bool) -> Progress:
        """Return the progress report with the task's own fields. Collective."""
        session = self._session
        step = progress.step
        metrics = {**self.eval_metrics, **self._step_metrics.collect_strategy_metrics()}
        return replace(
            progress,
            total_steps=self.total_steps,
            epoch=self._order.epoch(max(0, step - 1)),
            unchanged_since=self._state.changes.unchanged_since,
            parameters_changed=self._state.changes.have_changed,
            metrics=metrics | session.status.progress.measure_traffic(self._runtime.sockets, step),
            best=find_best(self._evaluations.results, self._config, self._checkpoints.steps.has_checkpoint),
            evaluated=bool(self.eval_metrics),
            ended=self._early_termination if is_final and step == self.total_steps else None,
        )

    def _is_evaluation_due(self, step: int) -> bool:
        return self._evaluate_every > 0 and self._strategy.is_interval_due(self._evaluate_every, step)

    def _check_early_stop(self) -> EarlyTermination | None:
        return check_early_stop(self._evaluations.results, self._config)

    def _protect_best(self) -> None:
        ranked = rank_evaluations(self._evaluations.results, self._config)
        self._checkpoints.steps.protect_best([evaluation.step for evaluation in ranked], self._session.step)

    def _evaluate(self, *, is_final: bool) -> None:
        session = self._session
        step = session.step
        if self._task.eval_data is None or self._last_evaluated_step == step:
            return
        self._last_evaluated_step = step
        self._runtime.heartbeat.enter(Phase.REPORTING)
        self.flush_history()
        with session.status.progress.paused():
            self.eval_metrics = self._compute_metrics()
            # The final evaluation of a job that has since been extended only counts for the ranking.
            if (is_periodic := self._is_evaluation_due(step)) or is_final:
                self._callbacks.after_evaluation(step, self.eval_metrics, is_periodic=is_periodic)
        self._evaluations.results[step] = self.eval_metrics
        if session.group.is_rank_zero:
            self._runtime.reporter.report_evaluation(step, self.eval_metrics)
        self._conclude_evaluation()

    def _compute_metrics(self) -> dict[str, float]:
        strategy = self._strategy
        model = strategy.evaluation_model()
        stop = EvaluationStop(self._runtime, self._session, strategy.model, is_allowed=not self.is_complete)
        try:
            return evaluate(
                strategy.task,
                model,
                strategy.group,
                strategy.dp_info,
                stop.enter,
                strategy.microbatches,
                strategy.autocast,
            )
        except EvaluationStoppedError:
            self._session.stopper.stop()

    def _conclude_evaluation(self) -> None:
        """Save the current step if its evaluation is the best, and stop early if evaluations no longer improve."""
        session = self._session
        step = session.step
        decisions = [False, False]
        if session.group.is_rank_zero:
            has_checkpoint = self._checkpoints.steps.has_checkpoint
            best = find_best(self._evaluations.results, self._config, lambda each: each == step or has_checkpoint(each))
            is_best = best is not None and best.step == step
            decisions = [is_best and not self._checkpoints.steps.is_saving(step), self._check_early_stop() is not None]
        should_save, should_stop = session.group.all_reduce_max(decisions)
        self._runtime.heartbeat.enter(Phase.REPORTING)  # Until now, a rank may have waited for another's callback.
        self._protect_best()
        if should_save and self._checkpoints.is_enabled:
            session.save(SaveReason.BEST)
        if should_stop:
            self._stop_early()

    def _stop_early(self) -> None:
        if not self.is_complete:
            self.total_steps = self._session.step
            self._early_termination = self._check_early_stop() if self._session.group.is_rank_zero else None
