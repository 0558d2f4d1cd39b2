"""The training loop of a `Task`, which is a client of `TrainingSession` like the loop of any script.

`TaskTrainer.train` is the whole loop: it fetches batches and lets the strategy take steps. Recovery, checkpoints,
progress reports and graceful stops come from the session. `TaskState` presents the strategy to it, `TaskSaver` says
when to wait for a checkpoint, and `TaskMonitor` adds evaluation and metrics.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import nn

from disttrain_contract.messages import RESIZED
from disttrain_contract.stall import Phase
from disttrain_contract.strategy import SAMPLE, StrategyConfig
from disttrain_runtime.checkpoint.continuation import Decision
from disttrain_runtime.checkpoint.framework import CallIdentity
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import StateMismatchError, TaskError, TrainingStopped, is_peer_failure
from disttrain_runtime.rank.checks import Check, Deviation
from disttrain_runtime.rank.connection import TaskConnection
from disttrain_runtime.rank.heartbeat import track_compilation
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.rank.step_timer import TIMER
from disttrain_runtime.recovery.client import (
    Fresh,
    PlainResume,
    SaveReason,
    Start,
    TrainingCall,
    get_saved_world_size,
    has_optimizers,
)
from disttrain_runtime.recovery.data.attributes import LoaderAttributes
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state.buffers import describe_lost_buffers
from disttrain_runtime.task import Task, get_model_loss
from disttrain_runtime.task.data import Batch, load_example_batch, training_batches
from disttrain_runtime.task.loop.callbacks import TaskCallbacks
from disttrain_runtime.task.loop.evaluate import check_metric, dry_run_evaluation
from disttrain_runtime.task.loop.evaluations import Evaluations
from disttrain_runtime.task.loop.export_plan import make_export_files
from disttrain_runtime.task.loop.monitor import TaskMonitor
from disttrain_runtime.task.loop.state import TaskState
from disttrain_runtime.task.loop.stream import Stream
from disttrain_runtime.task.loss import get_transformers_weight
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.sampler import SampleOrder, slice_batch
from disttrain_runtime.task.strategies import StrategyHooks, make_strategy

_MAX_PRESERVED_BYTES = 256 * 1024 * 1024
_EXAMPLE_SAMPLES = 2
"""How many samples are loaded to see the format of a batch."""


class TaskTrainer:
    """Trains a task on one rank."""

    _session: TrainingSession
    monitor: TaskMonitor

    def __init__(self, task: Task, runtime: RankRuntime, device: torch.device) -> None:
        """Build the strategy and warm it up. This needs no other rank."""
        run = runtime.config.run
        self._runtime = runtime
        self._is_warm = self._has_synced = False
        self._order: SampleOrder | Stream
        if task.is_streaming:
            self._order = Stream(task, run, self._enter_phase)
            examples = replace(task, train_data=self._order.read_examples(min(task.batch_size, _EXAMPLE_SAMPLES)))
            task = replace(task, weight=add_transformers_weight(examples, run.strategy).weight)
        else:
            self._order = SampleOrder(seed=run.seed, samples=len(task.train_data), batch_size=task.batch_size)
            task = add_transformers_weight(task, run.strategy)
        self._task = task
        hooks = StrategyHooks(
            enter=self._enter_phase,
            after_backward=lambda batch, loss: self._callbacks.after_backward(batch, loss),
            after_update=lambda step: self._callbacks.after_update(step),
        )
        export_files = make_export_files(task) if runtime.config.job_dir is not None else {}
        self.strategy = make_strategy(run.strategy, task, device, hooks)
        check_metric(task, run.evaluation.metric)
        steps_per_epoch = self._order.steps_per_epoch if isinstance(self._order, SampleOrder) else None
        self._callbacks: TaskCallbacks = TaskCallbacks(task, self.strategy, run.evaluation, steps_per_epoch)
        self._warm_up()
        self._evaluations = Evaluations(run.evaluation.metric)
        self._state = TaskState(self.strategy, self._order, self._evaluations, export_files)

    def run(self) -> None:
        """Form the process group, and train to the end. Collective. See `TrainingSession.protect` for its errors."""
        if dist.is_initialized():
            raise TaskError("the entrypoint has created a process group, but disttrain creates it. Remove that call")
        track_compilation(self._runtime.heartbeat)
        self.run_in_group(self._runtime.form_group())
        self._runtime.finish()

    def run_in_group(self, group: Group) -> None:
        """Restore the newest state in the default process group, train to the end and save the result. Collective."""
        self._join(group)
        is_done = False
        try:
            with (
                self.strategy.extra_state.refuse_unsaved_averages(),
                self._session.protect(self._state) as start,
                self._report_failure(),
            ):
                self._restore(start)
                self.train()
                self._finish()
                is_done = True
        except TrainingStopped:
            if not is_done:  # A stop that comes after the last step changes nothing.
                raise

    @contextmanager
    def _report_failure(self) -> Iterator[None]:
        """Report an error before the session waits for a save, which may have only begun or may hang."""
        try:
            yield
        except (TrainingStopped, KeyboardInterrupt, StateMismatchError):  # The session first rejects the checkpoint.
            raise
        except BaseException as error:
            if not (self._runtime.stop_requested and is_peer_failure(error)):
                self._runtime.report_failure(error, self._session.step or None)
            raise

    def _join(self, group: Group) -> None:
        strategy = self.strategy
        runtime = self._runtime
        state = self._state
        strategy.join(group)
        state.join(runtime)
        call = TrainingCall(
            identity=CallIdentity(framework="Task", model="", settings=strategy.state.settings, output_dir=""),
            device=strategy.device,
            is_sharded=strategy.is_sharded,
            checks_data_position=True,
            num_shards=strategy.num_shards,
            plain_resume=PlainResume.NOBODY,
            is_task=True,
            compares_steps=not strategy.sync.is_asynchronous and strategy.privacy is None,
        )
        session = self._session = TrainingSession(call, TaskConnection(runtime), state.checkpoints)
        self.monitor = TaskMonitor(
            self._task, strategy, self._order, runtime, self._callbacks, self._evaluations, session, state
        )
        session.status.extend = self.monitor.extend_progress
        state.before_review = self._prepare_review

    def _prepare_review(self) -> None:
        self.monitor.flush_history()
        if names := self._state.list_lost_buffers():
            self._session.status.add_problem(*describe_lost_buffers(names))
        if self.strategy.privacy is not None and self.strategy.has_unequal_extra_state():
            self._session.disable_snapshots(
                "the extra state of the model or of the task differs between the ranks, so it may depend on their "
                "data, and strategy.privacy adds no noise to it. Remove that state"
            )

    def _restore(self, start: Start) -> None:
        session = self._session
        strategy = self.strategy
        is_new = isinstance(start, Fresh)
        if is_new:
            strategy.broadcast_initial_state()
        self._state.session_loads_optimizers = has_optimizers(start)
        if strategy.is_sharded and not is_new:
            # The saved layout decides how the model is partitioned, which replaces its tensors.
            self._state.call_after_load(lambda: session.track_state(self._state.build_roots()))
        else:
            session.track_state(self._state.build_roots())
        session.origins.record_hyperparameters(strategy.state.hyperparameters)
        session.restore()
        earlier = session.origins.saved.hyperparameters
        may_differ = session.origins.verdict.decision is Decision.TAKE_SETTINGS or not earlier
        if may_differ and strategy.reapply_hyperparameters(start.step, earlier):
            session.report_edit("the optimizer's new settings")
            session.status.log("training continues with the new settings of the optimizer and its schedule")
        self._report_limits(get_saved_world_size(start) if 0 < start.step < self._task.total_steps else None)
        self.monitor.begin()

    def _report_limits(self, earlier_world_size: int | None) -> None:
        """Say what the result depends on, and which state this recovery has not restored."""
        session = self._session
        strategy = self.strategy
        world_size = session.group.world_size
        for note in strategy.plan.list_notes():
            session.status.add_note(note)
        if strategy.state.shard.worker_groups is not None and strategy.state.shard.num_replicas == 1:
            session.status.add_note(
                f"{strategy.config.synchronization.method} averages between workers, but the job has only one, whose "
                "ranks average their gradients in every step. Use more workers to take local steps"
            )
        kind = Deviation.INCOMPLETE
        if earlier_world_size not in (None, world_size):
            session.checks.add_unchecked(RESIZED)
            kind = Deviation.CHOSEN  # The strategy defines what happens to the state of a replica that comes or goes.
        for description in strategy.not_restored:
            session.checks.add_not_restored(description, kind=kind)
        if earlier_world_size is not None and strategy.sync.is_asynchronous:
            session.checks.add_unchecked("the timing of asynchronous updates, which differs in every run")
        if earlier_world_size is not None and strategy.privacy is not None:
            session.checks.add_unchecked("the losses of repeated steps, which strategy.privacy does not release")

    def train(self) -> None:
        """Take the remaining steps."""
        session = self._session
        strategy = self.strategy
        monitor = self.monitor
        info = strategy.dp_info
        seed = strategy.rng_seed(self._order.seed)
        session.status.progress.restart()  # The recovery does not count as training.
        self._runtime.heartbeat.enter(Phase.LOADING, session.step)
        for batch in TIMER.measure_batches(self.iterate_batches(session.step, monitor.total_steps)):
            step = session.step + 1
            if session.checks.is_pending:
                self._report_data_position()
            reseed(seed, RngStream.MODEL, step - 1, info.rng_rank)
            loss = strategy.step(batch)
            session.end_step(step)
            monitor.record_step(step, loss, batch.loss_weight if info.owns_loss else 0)
            session.status.progress.add_samples(batch.share.global_batch_size)
            if strategy.is_sync_step(step):
                self._run_sync_point()
            if monitor.is_complete:  # Early stopping may have lowered the number of steps.
                break
            self._runtime.heartbeat.enter(Phase.LOADING, step)

    def _run_sync_point(self) -> None:
        monitor = self.monitor
        if not self._has_synced and self._state.checkpoints.is_enabled:
            self._state.check_checkpoint()
        self._has_synced = True
        if not monitor.is_complete:
            # Private steps whose evaluation is public must not be repeated, in case they would give another result.
            is_published = self._evaluations.due_step is not None
            self._session.sync(needs_snapshot=is_published and self.strategy.privacy is not None)
            monitor.evaluate_if_due()
        if monitor.is_complete:  # The evaluation may have ended training.
            self._session.sync(is_last=True)

    def _finish(self) -> None:
        """Save the result before anything else can fail. Until the session ends, the last snapshot stays."""
        session = self._session
        with session.status.progress.paused():  # Otherwise the time for the disk would look like slow steps.
            session.save(SaveReason.RESULT)
            session.status.enter_phase(Phase.REPORTING)  # The agent must see that the others only wait for rank zero.
            session.group.barrier()
            if self.strategy.privacy is not None:
                self.strategy.privacy.finish()
        self.monitor.finish()

    def _report_data_position(self) -> None:
        """Record that the position is right: `Stream` has compared its digests, and indices follow from the step."""
        checks = self._runtime.checks
        checks.add_passed(Check.DATA_POSITION)
        attributes = LoaderAttributes()
        attributes.find([None if self._task.is_streaming else self._task.train_data, self._task.collate])
        if attributes.has_generators:
            checks.add_unchecked("the random generator that train_data or collate keeps")

    def iterate_batches(self, first_step: int, end_step: int) -> Iterator[Batch]:
        """Yield this rank's batch for each step in the range."""
        strategy = self.strategy
        order = self._order
        if isinstance(order, Stream):
            return order.iterate_batches(self._task, strategy, range(first_step, end_step))
        slices = (strategy.select_samples(order, step) for step in range(first_step, end_step))
        return training_batches(self._task, replace(order, seed=strategy.rng_seed(order.seed)), slices, strategy.device)

    def _warm_up(self) -> None:
        task = self._task
        strategy = self.strategy
        order = self._order
        count = min(task.batch_size, strategy.warm_up_batch_size(task.batch_size))
        if isinstance(order, Stream):
            task = replace(task, train_data=order.read_examples(count))
            order = SampleOrder(seed=order.seed, samples=len(task.train_data), batch_size=count)
        samples = order.global_batch(0)[:count]
        batches = training_batches(task, order, [slice_batch(samples, 0, 0, 1)], strategy.device)
        with single_rank_group(), nullcontext() if strategy.is_sharded else _preserve_state(strategy.model):
            strategy.warm_up(next(batches))
            dry_run_evaluation(self._task, strategy, self._runtime.config)
        self._is_warm = True

    def _enter_phase(self, phase: Phase) -> None:
        if self._is_warm:  # The warm-up counts as startup, for which the agent allows much more time than for a step.
            self._runtime.heartbeat.enter(phase)


@contextmanager
def _preserve_state(model: nn.Module) -> Iterator[None]:
    """Undo the changes of trial passes to extra state and to small frozen parameters. The plan restores the buffers."""
    owners = [module for module in model.modules() if type(module).set_extra_state is not nn.Module.set_extra_state]
    extra_states = [(module, copy.deepcopy(module.get_extra_state())) for module in owners]
    frozen = [parameter for parameter in model.parameters() if not parameter.requires_grad]
    is_small = sum(parameter.nbytes for parameter in frozen) <= _MAX_PRESERVED_BYTES
    copies = [(parameter, parameter.detach().clone()) for parameter in frozen] if is_small else []
    yield
    for module, state in extra_states:
        module.set_extra_state(state)
    for parameter, values in copies:
        parameter.data.copy_(values)


def add_transformers_weight(task: Task, config: StrategyConfig) -> Task:
    """Return the task with a `weight` if the convention of transformers applies. Call this before `make_strategy`."""
    # DP-SGD uses the numbers of tokens to recover each sample's own mean from the model's loss.
    has_token_mean = config.privacy is None or (config.privacy.unit == SAMPLE and task.loss is get_model_loss)
    if task.weight is not None or not has_token_mean:
        return task
    with torch.random.fork_rng(devices=[]):  # Loading a batch seeds the generator.
        inputs = load_example_batch(task, _EXAMPLE_SAMPLES, torch.device("cpu")).inputs
    weight = get_transformers_weight(task.model, inputs)
    return task if weight is None else replace(task, weight=weight)
