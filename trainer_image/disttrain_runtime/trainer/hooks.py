"""What a `Task` does at sync points besides recovery: evaluation, early stopping and reporting metrics.

`RecoveryEngine` calls these hooks on all ranks at the same points. Rank zero reports the metrics to the agent, which
writes the job's history. It also draws the conclusions from the evaluations, and shares them with the others.
"""

from __future__ import annotations

from dataclasses import replace

from torch import Tensor
from typing_extensions import override

from disttrain_contract.history import LOSS
from disttrain_contract.messages import EarlyTermination, Progress
from disttrain_contract.stall import Phase
from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.engine import RecoveryEngine, TrainingHooks
from disttrain_runtime.strategies.strategy import Strategy
from disttrain_runtime.task import Task
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.trainer.callbacks import TaskCallbacks
from disttrain_runtime.trainer.early_stop import check_early_stop, find_best, rank_evaluations
from disttrain_runtime.trainer.evaluate import evaluate
from disttrain_runtime.trainer.evaluations import Evaluations
from disttrain_runtime.trainer.step_metrics import StepMetrics
from disttrain_runtime.trainer.stream import Stream

HISTORY_POINTS = 50
"""The number of training steps that a run records. This is enough for a curve and costs no measurable time."""


class TaskHooks(TrainingHooks):
    """Evaluates a task and records its metrics.

    Attributes:
        eval_metrics: The result of the latest evaluation in this process.
    """

    def __init__(
        self,
        task: Task,
        strategy: Strategy,
        order: SampleOrder | Stream,
        runtime: RankRuntime,
        callbacks: TaskCallbacks,
        evaluations: Evaluations,
    ) -> None:
        config = runtime.config
        self._task = task
        self._strategy = strategy
        self._order = order
        self._runtime = runtime
        self._callbacks = callbacks
        self._evaluate_every = callbacks.interval if task.eval_data is not None else 0
        self._record_every = max(1, task.total_steps // HISTORY_POINTS) if config.job_dir is not None else 0
        self._config = config.run.evaluation
        self._evaluations = evaluations
        self._step_metrics = StepMetrics(strategy)
        self.eval_metrics: dict[str, float] = {}
        self._last_evaluated_step: int | None = None
        self._is_evaluation_missing = False
        self._early_termination: EarlyTermination | None = None

    def record_step(self, engine: RecoveryEngine, loss: Tensor, weight: float) -> None:
        """Record this rank's mean loss of the step in progress. `weight` is 0 if another rank counts that loss."""
        if weight:
            engine.progress.add_loss(loss, weight)
        self._step_metrics.set_loss(engine.step + 1, loss, weight)

    @override
    def on_restore(self, engine: RecoveryEngine) -> None:
        evaluations = self._evaluations
        step = engine.step
        if isinstance(self._order, Stream):
            self._order.resume(engine.group, step)
        limit = self._strategy.begin(self._runtime.config, step)
        engine.total_steps, self._early_termination = (
            (limit.step, limit.ending) if limit else (self._task.total_steps, None)
        )
        self._runtime.heartbeat.enter(Phase.STATE_TRANSFER)
        evaluations.resume(engine.group, step)
        self._protect_best(engine)
        should_stop = engine.group.is_rank_zero and self._check_early_stop() is not None
        is_due = self._is_evaluation_due(step) or evaluations.due_step == step
        is_missing = is_due and not evaluations.has_result(step)
        is_missing |= self._is_evaluation_due(step) and self._callbacks.needs_evaluation(step)
        is_missing, should_stop = map(bool, engine.group.all_reduce_max([is_missing, should_stop]))
        if should_stop:
            self._stop_early(engine)
        self._is_evaluation_missing = is_missing
        self._last_evaluated_step = None

    @override
    def on_resume(self, engine: RecoveryEngine) -> None:
        if self._is_evaluation_missing:  # The checkpoint of a step precedes its evaluation.
            self._evaluate(engine, is_final=engine.is_complete)

    @override
    def on_sync_point(self, engine: RecoveryEngine) -> None:
        step = engine.step
        self._evaluations.due_step = step if engine.is_complete or self._is_evaluation_due(step) else None
        if self._record_every and self._strategy.is_interval_due(self._record_every, step):
            loss, metrics = self._step_metrics.collect(step)
            if engine.group.is_rank_zero:
                self._runtime.reporter.report_metrics(step, metrics if loss is None else {LOSS: loss, **metrics})

    @override
    def before_save(self, engine: RecoveryEngine) -> None:
        self._protect_best(engine)

    @override
    def evaluate(self, engine: RecoveryEngine, *, is_final: bool) -> bool:
        if is_due := is_final or self._is_evaluation_due(engine.step):
            self._evaluate(engine, is_final=is_final)
        if is_final:
            with engine.progress.paused():
                self._callbacks.finish(engine.step, self.eval_metrics)
        return is_due

    @override
    def extend_progress(self, engine: RecoveryEngine, progress: Progress, *, is_final: bool) -> Progress:
        best = find_best(self._evaluations.results, self._config, engine.checkpointer.has_checkpoint)
        return replace(
            progress,
            epoch=self._order.epoch(max(0, engine.step - 1)),
            loss=progress.loss if self._strategy.reports_loss else None,
            metrics={**self.eval_metrics, **self._step_metrics.collect_strategy_metrics()},
            best=best if engine.group.is_rank_zero else None,
            evaluated=bool(self.eval_metrics),
            ended=self._early_termination if is_final and engine.step == engine.total_steps else None,
        )

    def _is_evaluation_due(self, step: int) -> bool:
        return self._evaluate_every > 0 and self._strategy.is_interval_due(self._evaluate_every, step)

    def _check_early_stop(self) -> EarlyTermination | None:
        return check_early_stop(self._evaluations.results, self._config)

    def _protect_best(self, engine: RecoveryEngine) -> None:
        ranked = rank_evaluations(self._evaluations.results, self._config)
        engine.checkpointer.protect_best([evaluation.step for evaluation in ranked], engine.step)

    def _evaluate(self, engine: RecoveryEngine, *, is_final: bool) -> None:
        """Evaluate, record the result, save it if it is the best, and stop early if it has stopped improving."""
        step = engine.step
        strategy = self._strategy
        results = self._evaluations.results
        checkpointer = engine.checkpointer
        if self._task.eval_data is None or self._last_evaluated_step == step:
            return
        self._last_evaluated_step = step
        checkpointer.wait_for_copy()  # This lets the checkpoint of this step be written during the evaluation.
        self._runtime.heartbeat.enter(Phase.REPORTING)
        with engine.progress.paused():
            self.eval_metrics = evaluate(
                strategy.task,
                strategy.evaluation_model(),
                engine.group,
                strategy.dp_info,
                lambda phase: self._enter_evaluation_phase(engine, phase),
                strategy.microbatches,
                strategy.autocast,
            )
            # The final evaluation of a job that has since been extended only counts for the ranking.
            if (is_periodic := self._is_evaluation_due(step)) or is_final:
                self._callbacks.after_evaluation(step, self.eval_metrics, is_periodic=is_periodic)
        results[step] = self.eval_metrics
        decisions = [False, False]
        if engine.group.is_rank_zero:
            self._runtime.reporter.report_evaluation(step, self.eval_metrics)
            best = find_best(results, self._config, lambda other: other == step or checkpointer.has_checkpoint(other))
            decisions = [best is not None and best.step == step, self._check_early_stop() is not None]
        should_save, should_stop = engine.group.all_reduce_max(decisions)
        self._runtime.heartbeat.enter(Phase.REPORTING)  # Until now, a rank may have waited for another's callback.
        self._protect_best(engine)
        if should_save:
            engine.save_best()
        if should_stop:
            self._stop_early(engine)

    def _enter_evaluation_phase(self, engine: RecoveryEngine, phase: Phase) -> None:
        """Send a heartbeat per batch, and cancel an evaluation that could outlast the group or the grace period."""
        runtime = self._runtime
        can_save_alone = runtime.can_reconfigure and not engine.checkpointer.is_collective
        if runtime.is_superseded() or (runtime.stop_requested and can_save_alone and not engine.is_complete):
            raise PeerGoneError("the process group ended during an evaluation")
        runtime.heartbeat.enter(phase)

    def _stop_early(self, engine: RecoveryEngine) -> None:
        if not engine.is_complete:
            engine.total_steps = engine.step
            self._early_termination = self._check_early_stop() if engine.group.is_rank_zero else None
