"""The training loop for a `Task`, written as a client of `RecoveryEngine`.

`TaskTrainer.train` is the whole loop: it fetches batches and lets the strategy take steps. Recovery, checkpoints,
progress reports and graceful stops come from the engine. `StrategyState` presents the strategy to it, and
`TaskHooks` adds evaluation and reports the metrics.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import nn

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.rank.checks import Check
from disttrain_runtime.rank.heartbeat import track_compilation
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.data.attributes import LoaderAttributes
from disttrain_runtime.recovery.engine import RecoveryEngine
from disttrain_runtime.strategies import StrategyHooks, make_strategy
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import Batch, load_example_batch, training_batches
from disttrain_runtime.task.loss import get_transformers_weight
from disttrain_runtime.task.sampler import SampleOrder, slice_batch
from disttrain_runtime.trainer.callbacks import TaskCallbacks
from disttrain_runtime.trainer.evaluate import check_metric, dry_run_evaluation
from disttrain_runtime.trainer.evaluations import Evaluations
from disttrain_runtime.trainer.export_plan import make_export_files
from disttrain_runtime.trainer.hooks import TaskHooks
from disttrain_runtime.trainer.strategy_state import StrategyState
from disttrain_runtime.trainer.stream import Stream

_MAX_PRESERVED_BYTES = 256 * 1024 * 1024
_EXAMPLE_SAMPLES = 2
"""How many samples are loaded to see the format of a batch."""


class TaskTrainer:
    """Trains a task on one rank."""

    def __init__(
        self,
        task: Task,
        runtime: RankRuntime,
        device: torch.device,
        rebuild_model: Callable[[], nn.Module] | None = None,
    ) -> None:
        """Build the strategy and warm it up. This needs no other rank, so a spare can do it ahead of time."""
        run = runtime.config.run
        self._runtime = runtime
        self._is_warm = False
        self._order: SampleOrder | Stream
        if task.is_streaming:
            self._order = Stream(task, run, self._enter_phase, runtime.is_aborted)
            examples = replace(task, train_data=self._order.read_examples(min(task.batch_size, _EXAMPLE_SAMPLES)))
            task = replace(task, weight=add_transformers_weight(examples, run.strategy).weight)
        else:
            self._order = SampleOrder(seed=run.seed, samples=len(task.train_data), batch_size=task.batch_size)
            task = add_transformers_weight(task, run.strategy)
        self._task = task
        hooks = StrategyHooks(
            enter=self._enter_phase,
            before_update=self._before_update,
            is_aborted=runtime.is_aborted,
            after_backward=lambda batch, loss: self._callbacks.after_backward(batch, loss),
            after_update=lambda step: self._callbacks.after_update(step),
        )
        export_files = make_export_files(task) if runtime.config.job_dir is not None else {}
        self.strategy = make_strategy(run.strategy, task, device, hooks, rebuild_model)
        check_metric(task, run.evaluation.metric)
        steps_per_epoch = self._order.steps_per_epoch if isinstance(self._order, SampleOrder) else None
        self._callbacks: TaskCallbacks = TaskCallbacks(task, self.strategy, run.evaluation, steps_per_epoch)
        self._warm_up()
        evaluations = Evaluations(run.evaluation.metric)
        self.hooks = TaskHooks(task, self.strategy, self._order, runtime, self._callbacks, evaluations)
        state = StrategyState(
            self.strategy, self._order, evaluations=evaluations, is_elastic=run.elastic, static_files=export_files
        )
        self.engine = RecoveryEngine(runtime, state, self.hooks, task.total_steps)

    def run(self) -> None:
        """Train to the end. See `RecoveryEngine.run` for what it raises."""
        if dist.is_initialized():
            raise TaskError("the entrypoint has created a process group, but disttrain creates it. Remove that call")
        track_compilation(self._runtime.heartbeat)
        with self.strategy.extra_state.refuse_unsaved_averages():
            self.engine.run(self.train)

    def train(self) -> None:
        """Take the remaining steps in the current process group."""
        strategy = self.strategy
        engine = self.engine
        owns_loss = strategy.dp_info.owns_loss
        for batch in self.iterate_batches(engine.step, engine.total_steps or 0):
            if engine.is_complete:  # Early stopping has lowered the number of steps.
                break
            if engine.checks.is_pending:
                self._report_data_position()
            engine.begin_step()
            loss = strategy.step(batch)
            self.hooks.record_step(engine, loss, batch.loss_weight if owns_loss else 0)
            engine.progress.add_samples(batch.share.global_batch_size)
            engine.end_step()
        if engine.is_complete:
            engine.checks.add_passed(Check.STEP_COUNT)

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

    def _before_update(self) -> None:
        if self._is_warm:
            self.engine.before_update()


@contextmanager
def _preserve_state(model: nn.Module) -> Iterator[None]:
    """Undo what trial passes do to extra state and to small frozen parameters. The plan restores the buffers."""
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
    if task.weight is not None or config.privacy is not None:  # With privacy, samples have no weights.
        return task
    with torch.random.fork_rng(devices=[]):  # Loading a batch seeds the generator.
        inputs = load_example_batch(task, _EXAMPLE_SAMPLES, torch.device("cpu")).inputs
    weight = get_transformers_weight(task.model, inputs)
    return task if weight is None else replace(task, weight=weight)
