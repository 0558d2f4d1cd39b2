"""What a `Task` does at sync points besides recovery: evaluation, early stopping and the metrics history.

`RecoveryEngine` calls these hooks on all ranks at the same points. Every rank keeps the history in memory, but only
rank zero writes it and draws conclusions from it, which it then shares with the others.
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
from disttrain_runtime.trainer.evaluate import evaluate
from disttrain_runtime.trainer.recorder import HISTORY_POINTS, MetricsRecorder
from disttrain_runtime.trainer.step_metrics import StepMetrics
from disttrain_runtime.trainer.stream import Stream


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
    ) -> None:
        config = runtime.config
        self._task = task
        self._strategy = strategy
        self._order = order
        self._runtime = runtime
        self._callbacks = callbacks
        self._evaluate_every = callbacks.interval if task.eval_data is not None else 0
        self._record_every = max(1, task.total_steps // HISTORY_POINTS) if config.job_dir is not None else 0
        self._recorder = MetricsRecorder(config.run.evaluation)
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
        config = self._runtime.config
        recorder = self._recorder
        step = engine.step
        if isinstance(self._order, Stream):
            self._order.resume(engine.group, step)
        limit = self._strategy.begin(config, step)
        engine.total_steps, self._early_termination = (
            (limit.step, limit.ending) if limit else (self._task.total_steps, None)
        )
        peer_records = recorder.fetch_from_peers(engine.group)
        is_missing = should_stop = False
        if engine.group.is_rank_zero:
            self._runtime.heartbeat.enter(Phase.SAVING)
            recorder.resume_as_writer(config.job_dir, engine.checkpointer.fence, step)
            recorder.merge(peer_records, step)
            self.before_save(engine)
            has_volume = config.job_dir is not None
            is_missing = has_volume and self._is_evaluation_due(step) and not recorder.has_evaluation(step)
            should_stop = recorder.early_stop is not None
        else:
            recorder.resume_as_follower(step)
        self._runtime.heartbeat.enter(Phase.STATE_TRANSFER)
        is_missing |= self._is_evaluation_due(step) and self._callbacks.needs_evaluation(step)
        is_missing, should_stop = map(bool, engine.group.all_reduce_max([is_missing, should_stop]))
        if should_stop:
            self._stop_early(engine)
        self._is_evaluation_missing = is_missing
        self._last_evaluated_step = None

    @override
    def on_resume(self, engine: RecoveryEngine) -> None:
        if self._is_evaluation_missing:  # The job ended between the checkpoint of this step and its evaluation.
            self._evaluate(engine)

    @override
    def on_sync_point(self, engine: RecoveryEngine) -> None:
        step = engine.step
        if self._record_every and self._strategy.is_interval_due(self._record_every, step):
            loss, metrics = self._step_metrics.collect(step)
            self._recorder.add_training(step, self._order.epoch(step - 1), loss, metrics)
            if engine.group.is_rank_zero:
                self._runtime.reporter.report_metrics(step, metrics if loss is None else {LOSS: loss, **metrics})

    @override
    def before_save(self, engine: RecoveryEngine) -> None:
        # A checkpoint implies that the history up to its step is complete, and its commit deletes older checkpoints.
        if engine.group.is_rank_zero:
            self._recorder.flush()
            engine.checkpointer.protect_best(self._recorder.best_steps, engine.step)

    @override
    def evaluate(self, engine: RecoveryEngine, *, is_final: bool) -> bool:
        if is_due := is_final or self._is_evaluation_due(engine.step):
            self._evaluate(engine)
        if is_final:
            with engine.progress.paused():
                self._callbacks.finish(engine.step, self.eval_metrics)
        return is_due

    @override
    def extend_progress(self, engine: RecoveryEngine, progress: Progress, *, is_final: bool) -> Progress:
        has_checkpoint = engine.checkpointer.has_checkpoint
        return replace(
            progress,
            epoch=self._order.epoch(max(0, engine.step - 1)),
            loss=progress.loss if self._strategy.reports_loss else None,
            metrics={**self.eval_metrics, **self._step_metrics.collect_strategy_metrics()},
            best=self._recorder.find_best(has_checkpoint) if engine.group.is_rank_zero else None,
            evaluated=bool(self.eval_metrics),
            ended=self._early_termination if is_final and engine.step == engine.total_steps else None,
        )

    def _is_evaluation_due(self, step: int) -> bool:
        return self._evaluate_every > 0 and self._strategy.is_interval_due(self._evaluate_every, step)

    def _evaluate(self, engine: RecoveryEngine) -> None:
        """Evaluate, record the result, save it if it is the best, and stop early if it has stopped improving."""
        step = engine.step
        strategy = self._strategy
        recorder = self._recorder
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
            self._callbacks.after_evaluation(step, self.eval_metrics, is_periodic=self._is_evaluation_due(step))
        if engine.group.is_rank_zero:
            self._runtime.reporter.report_metrics(step, self.eval_metrics)
        is_best = recorder.add_evaluation(step, self.eval_metrics, checkpointer.has_checkpoint)
        decisions = [is_best, recorder.early_stop is not None] if engine.group.is_rank_zero else [False, False]
        should_save, should_stop = engine.group.all_reduce_max(decisions)
        self._runtime.heartbeat.enter(Phase.REPORTING)  # Until now, a rank may have waited for another's callback.
        checkpointer.protect_best(recorder.best_steps, step)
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
            self._early_termination = self._recorder.early_stop if engine.group.is_rank_zero else None
