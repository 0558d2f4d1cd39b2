"""`TrainingContext`, the public API that makes a training loop fault tolerant.

The context is a thin layer over `RecoveryEngine`. It turns the user's objects into a `TrainingState`, watches the
optimizers, and refuses loops that would not resume correctly. See docs/guides/training-context.md.
"""

from __future__ import annotations

import gc
import logging
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from typing_extensions import override

from disttrain_contract.messages import Instrumentation, Progress, RecoveryMode
from disttrain_contract.stall import Phase
from disttrain_runtime.config import RankInfo, from_script
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import select_device
from disttrain_runtime.distributed.reverse_lookups import disable_reverse_lookups
from disttrain_runtime.errors import (
    DivergedError,
    PeerGoneError,
    TrainingStopped,
    UsageError,
    WorkerError,
    is_device_failure,
    is_peer_failure,
)
from disttrain_runtime.rank.connection import AgentConnection, connect
from disttrain_runtime.rank.heartbeat import Heartbeat, track_compilation
from disttrain_runtime.rank.reporting import configure_logging
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.data_position import DataIterator, DataPosition
from disttrain_runtime.recovery.ddp import ReproducibleDDP, find_obstacle, find_wrappers
from disttrain_runtime.recovery.engine import RecoveryEngine, TrainingHooks
from disttrain_runtime.recovery.loop import defer_sigterm_handler
from disttrain_runtime.recovery.objects import ObjectState
from disttrain_runtime.recovery.rank_local import Stateful
from disttrain_runtime.recovery.script_group import attach_group, get_script_group
from disttrain_runtime.recovery.state import TrainingState
from disttrain_runtime.system.versions import describe_old_torch

logger = logging.getLogger(__name__)
T = TypeVar("T")
_INTEGRATION = "TrainingContext"

_used_directories: set[Path | None] = set()
"""The checkpoint directories of this process's contexts. None stands for the connection to the agent."""


def init_process_group() -> None:
    """Create the default process group like torch's function, but also under plain `python`, as a group of one.

    CUDA tensors use NCCL on the GPU of this rank, and CPU tensors use gloo.
    """
    device = select_device(RankInfo.from_env(os.environ))
    if device.type == "cuda":
        torch.cuda.set_device(device)
    backend = "cpu:gloo,cuda:nccl" if device.type == "cuda" else "gloo"
    if "RANK" in os.environ:
        dist.init_process_group(backend)
    else:
        dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]


class TrainingContext:
    """Adds in-process recovery, verified checkpoints, progress reports and graceful stops to a training loop.

    The same script runs under `python`, under `torchrun` and in a DistTrainJob. Only a job replaces a failed rank
    while the others keep running. Elsewhere the script resumes from the latest checkpoint when it is started again.

    Example:
        ctx = TrainingContext({"model": model, "optimizer": optimizer}, checkpoint_dir="checkpoints")

        def train(ctx):  # Called again after each recovery.
            ddp = ctx.ddp(model)
            loader = DataLoader(dataset, batch_size=32, sampler=DistributedSampler(dataset))
            for epoch in ctx.epochs(10):
                for inputs, targets in ctx.batches(loader):
                    with ctx.step():
                        optimizer.zero_grad()
                        loss_fn(ddp(inputs), targets).backward()
                        optimizer.step()

        ctx.run(train)

    Attributes:
        device: This rank's GPU, or the CPU.
        engine: The recovery engine, for integrations that pass a `TrainingState` or hooks.
    """

    def __init__(
        self,
        state: Mapping[str, Stateful] | TrainingState,
        *,
        rank_local: Mapping[str, Stateful] | None = None,
        total_steps: int | None = None,
        checkpoint_dir: str | os.PathLike[str] | None = None,
        checkpoint_every_steps: int | None = None,
        resume: str | None = None,
        snapshot: bool | None = None,
        runtime: RankRuntime | None = None,
        hooks: TrainingHooks | None = None,
    ) -> None:
        """Register the training state.

        Args:
            state: Everything that training changes and that is the same on all ranks, by name. Each value needs
                `state_dict` and `load_state_dict`, or is an `Accelerator`. Models may be wrapped in DDP or sharded with
                FSDP2. An integration may pass its own `TrainingState` instead.
            rank_local: Objects that differ between ranks, such as a `StatefulDataLoader`. Their state is sent to the
                peers in every step if it is small. With any such object, the number of ranks must not change.
            total_steps: The step at which `epochs` and `batches` end. It also gives the job's status an ETA.
            checkpoint_dir: Where to keep checkpoints outside a job. In a job, `spec.checkpoint` decides.
            checkpoint_every_steps: The steps between checkpoints outside a job. The default is once a minute.
            resume: Outside a job, "Always" resumes even if the script's arguments have changed.
            snapshot: Whether to copy all state after every step, so that a step can be rolled back even after an
                optimizer has stepped. The default is True with several optimizers, or with rank-local objects
                other than data loaders.
            runtime: The rank's runtime, for an integration that has already created it.
            hooks: An integration's work at sync points.

        Raises:
            UsageError: An object cannot be saved or recovered. The message says what to change.
        """
        self._owns_runtime = runtime is None
        self._connection: AgentConnection | None = None
        if runtime is None:
            configure_logging()
            self._connection = connect()  # A spare waits here for its promotion.
            if self._connection is not None:
                runtime = self._connection.runtime
            else:
                config = from_script(sys.argv, os.environ, checkpoint_dir, checkpoint_every_steps, resume)
                runtime = RankRuntime(config, Heartbeat())
        self._runtime = runtime
        self._position = DataPosition(seed=torch.initial_seed())
        self._objects: ObjectState | None = None
        with self._report_setup_errors():
            if total_steps is not None and total_steps < 1:
                raise UsageError(f"total_steps must be at least 1, but it is {total_steps}")
            self.device = select_device(runtime.config.rank_info)
            if not isinstance(state, TrainingState):
                state = self._objects = ObjectState(state, rank_local or {}, self._position, runtime, snapshot=snapshot)
                if state.has_rank_local_state and runtime.config.run.elastic:
                    raise UsageError(
                        "the job is elastic, but rank-local state, such as the position of a data stream, cannot be "
                        "divided among another number of ranks. Remove spec.elastic"
                    )
        if self.device.type == "cuda" and dist.is_initialized() and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            self.device = torch.device("cuda", torch.cuda.current_device())  # The script has chosen its GPU.
        elif self.device.type == "cuda":
            torch.cuda.set_device(self.device)
        self._metrics: dict[str, float] = {}
        hooks = hooks or _ScriptHooks(self._objects, self._position, self._metrics)
        self.engine = RecoveryEngine(runtime, state, hooks, total_steps)
        self._step_scope = _StepScope(self.engine)
        self._data: DataIterator | None = None
        self._wrappers: list[ReproducibleDDP] = []
        self._script_wrappers: list[ReproducibleDDP] = []
        self._has_run = self._is_training = self._has_joined_group = False
        self._first_update_step: int | None = None

    @property
    def rank(self) -> int:
        """This process's rank. It can change between two calls of the train function."""
        return self._runtime.config.rank_info.rank

    @property
    def world_size(self) -> int:
        """The number of ranks. In an elastic job it can change between two calls of the train function."""
        return self._runtime.config.rank_info.world_size

    @property
    def completed_steps(self) -> int:
        """The number of steps completed since the start of the run, which is also the index of the next step.

        Raises:
            UsageError: It is read before `run`.
        """
        if not self._has_run:
            raise UsageError("ctx.completed_steps is not known before ctx.run(). Read it inside the train function")
        self._position.is_observed = True
        return self.engine.step

    def run(self, train: Callable[[TrainingContext], object]) -> None:
        """Restore the state, call `train(self)` and save a final checkpoint. Call this from the main thread.

        After a peer fails, `train` is called again in a new default process group, with the state of the last
        completed step. If the script has created a group, its DDP wrappers are attached to each new one, and the last
        group remains. Otherwise this creates the group and destroys it at the end, and `train` must create everything
        that depends on it, such as DDP wrappers and distributed samplers.

        Args:
            train: The training loop. It gets this context, and its result is ignored.

        Raises:
            TrainingStopped: A `SystemExit` that is raised when SIGTERM has stopped training, after a checkpoint.
            UsageError: The loop would not resume correctly, or this is the second call.
            Exception: Whatever `train` raises, unless a peer caused it and can be replaced.
        """
        if self._has_run:
            raise UsageError("ctx.run() can be called only once. Put all phases of training into one train function")
        self._has_run = True
        has_group = dist.is_initialized()
        with self._report_setup_errors():
            if self._owns_runtime:
                self._claim_checkpoint_directory()
            group_obstacle = self._adopt_script_group() if has_group else ""
        form_group: Callable[[], Group] | None = self._join_script_group if has_group else None
        if not has_group and describe_old_torch(torch.__version__, "") is not None:
            form_group = self._form_group_with_torch
        with ExitStack() as cleanup:
            if self._connection is not None:
                self._connection.take_over(self._choose_mode(group_obstacle))
                cleanup.callback(self._release_connection, self._connection)
            if self._owns_runtime:
                disable_reverse_lookups()
                cleanup.enter_context(defer_sigterm_handler(self._runtime))
                cleanup.callback(self._runtime.heartbeat.enter, Phase.BETWEEN_STEPS)
            if self._objects is not None:
                cleanup.enter_context(register_optimizer_step_pre_hook(self._before_optimizer_step))
            track_compilation(self._runtime.heartbeat)
            self.engine.run(lambda: self._call_train(train), form_group, keep_group=has_group)
        self._runtime.heartbeat.mark_finished_run()

    def run_in_group(self, group: Group, train: Callable[[TrainingContext], object]) -> None:
        """Train a custom `TrainingState` in an existing group, without recovery. For benchmarks and tests."""
        self._has_run = True
        self.engine.run_in_group(group, lambda: self._call_train(train))

    def step(self) -> AbstractContextManager[None]:
        """Return a context manager for one training step. Leaving it normally is a collective.

        Everything that changes the registered state belongs inside, including `scheduler.step()`. Entering seeds the
        global random number generators from the step and the rank. Leaving may save a checkpoint or stop training. If
        the block fails because of a peer, its changes are undone and the step is repeated.

        A step in which no optimizer steps only accumulates gradients, and is repeated together with the next one.

        Raises:
            UsageError: It is called outside the train function, inside another step or after `total_steps`.
            TrainingStopped: SIGTERM has stopped training.
        """
        self._require_training("step")
        return self._step_scope

    def ddp(self, module: nn.Module, **options: Any) -> DistributedDataParallel:
        """Wrap `module` in `DistributedDataParallel` for the current process group. Collective.

        Unlike a plain wrapper, this one sums gradients in the same order in its first step as in later ones, so that
        recovery does not change the result. It also tells the agent which rank is waiting for which.

        Args:
            module: A registered module, or one whose parameters all belong to registered modules.
            **options: Passed to `DistributedDataParallel`.

        Returns:
            A wrapper that is valid until this call of the train function ends.

        Raises:
            UsageError: It is called outside the train function, or with `static_graph`.
        """
        self._require_training("ddp")
        if self._objects is not None:
            self._objects.require_registered(module.parameters(), "the module passed to ctx.ddp()")
        self._wrappers.append(ReproducibleDDP(module, self._enter_phase_in_step, **options))
        return self._wrappers[-1]

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the incomplete epochs below `count`, like a `range(count)` that resumes. Call this only once.

        Args:
            count: The number of epochs of the whole run.

        Raises:
            UsageError: It is called outside the train function, or twice.
        """
        return self._require_data("epochs").iterate_epochs(count)

    def batches(self, loader: Iterable[T]) -> Iterator[T]:
        """Yield the batches of the current epoch that no completed step has consumed. Call this once per epoch.

        It calls `set_epoch` on the sampler and seeds shuffling and augmentation. A `DataLoader` over a map-style
        dataset skips consumed batches without loading them. Any other iterable is replayed from the epoch's start.

        Args:
            loader: This rank's batches. It must yield the same ones when it is iterated again.

        Raises:
            UsageError: It is not called once in each of `epochs`, or the loader's position cannot be restored.
        """
        return self._require_data("batches").iterate_batches(loader)

    def log(self, loss: Tensor | float | None = None, **metrics: Tensor | float) -> None:
        """Record scalars for the job's status and the log. This does not communicate or wait for the GPU.

        A value on a GPU can therefore appear one step later.

        Args:
            loss: A number or a tensor of shape (). Reported as the mean over ranks and calls since the last report.
            **metrics: Numbers or tensors of shape (). Reported as the latest values of rank zero.
        """
        self._require_training("log")
        if loss is not None:
            self.engine.progress.add_loss(loss.detach().reshape(()) if isinstance(loss, Tensor) else loss, 1)
        self.engine.progress.read_later(metrics, self._metrics.update)

    def _adopt_script_group(self) -> str:
        """Take over the script's process group and DDP wrappers. Return what keeps them from recovering, if any."""
        if (script_group := get_script_group()) is not None:
            script_group.stop_recording()
        if self._objects is None:
            raise UsageError("a custom TrainingState needs the context to create the process group")
        self._objects.keeps_position = True
        if (dist.get_rank(), dist.get_world_size()) != (self.rank, self.world_size):
            raise UsageError(
                f"this process is rank {dist.get_rank()} of {dist.get_world_size()} in the script's process group, but "
                f"RANK and WORLD_SIZE say {self.rank} of {self.world_size}. Start one process per rank with torchrun"
            )
        obstacles = []
        for wrapper in find_wrappers():
            self._objects.require_registered(wrapper.parameters(), "a DDP wrapper of the script")
            if obstacle := find_obstacle(wrapper):
                obstacles.append(obstacle)
            else:  # Also without recovery, so that a run sums its gradients in the same order wherever it runs.
                self._script_wrappers.append(ReproducibleDDP.adopt(wrapper, self._enter_phase_in_step))
        if script_group is None:
            return (
                "the script's process group has a custom rendezvous, or was created before TrainingContext was "
                "imported or with spec.instrumentation None"
            )
        return obstacles[0] if obstacles else script_group.find_obstacle()

    def _choose_mode(self, group_obstacle: str) -> Instrumentation:
        """Decide whether this rank survives the failure of a peer, and return the message for the agent."""
        objects = self._objects
        run = self._runtime.config.run
        can_resize = objects is None or not objects.keeps_position
        obstacle = describe_old_torch(torch.__version__, "it") or ""
        if not obstacle and objects is not None and objects.is_sharded:
            obstacle = "the model is sharded"
            if self.world_size > 1 and run.in_process_recovery:
                self._runtime.disable_recovery()
                self.engine.enable_memory_restart(objects, self._disable_memory_restart)
                return Instrumentation(integration=_INTEGRATION, recovery=RecoveryMode.MEMORY, can_resize=False)
        # A replacement runs the command from the top, so it would join this run from the earlier call.
        if not obstacle and self._runtime.heartbeat.has_trained:
            obstacle = "only the first training call of a script or a shell line supports it"
        if not obstacle and run.in_process_recovery and not self._runtime.can_reconfigure:
            obstacle = "the rank was not started by the agent or by a shell"
        if not (obstacle := obstacle or group_obstacle):
            return Instrumentation(integration=_INTEGRATION, recovery=RecoveryMode.IN_PROCESS, can_resize=can_resize)
        self._runtime.disable_recovery()
        message = f"after a failure all ranks restart, without in-process recovery: {obstacle}"
        if not run.in_process_recovery or self.world_size == 1:
            message = ""  # Nothing is missing that the job has asked for.
        mode = self._restart_mode
        if message and mode is RecoveryMode.CHECKPOINT and not self.engine.checkpointer.is_collective:
            mode = RecoveryMode.SURVIVOR_CHECKPOINT
        self.engine.restart_mode = mode
        return Instrumentation(integration=_INTEGRATION, recovery=mode, message=message)

    def _disable_memory_restart(self, obstacle: str) -> None:
        assert self._connection is not None
        self.engine.restart_mode = self._restart_mode
        message = f"buddy copies are off, so a failure returns to the last checkpoint: {obstacle}"
        if self.rank == 0:
            logger.warning("%s", message)
        self._connection.announce(
            replace(self._connection.instrumentation, recovery=self._restart_mode, message=message)
        )

    def _release_connection(self, connection: AgentConnection) -> None:
        connection.release(replace(connection.instrumentation, recovery=self._restart_mode))

    @property
    def _restart_mode(self) -> RecoveryMode:
        return RecoveryMode.CHECKPOINT if self._runtime.config.job_dir is not None else RecoveryMode.RESTART

    def _join_script_group(self) -> Group:
        """Return the script's own group at first, and create it again after each failure."""
        if self._has_joined_group:
            script_group = get_script_group()
            assert script_group is not None, "the rank would not have survived"
            for wrapper in self._script_wrappers:
                wrapper.release()
            script_group.recreate()
        self._has_joined_group = True
        self._runtime.heartbeat.begin()
        return attach_group(self.device)

    def _form_group_with_torch(self) -> Group:
        """Create the group through torch's own rendezvous, because ours relies on internals of newer versions."""
        self._runtime.heartbeat.begin()
        init_process_group()
        return attach_group(self.device)

    @contextmanager
    def _report_setup_errors(self) -> Iterator[None]:
        """Tell the agent about a mistake in the script, so that the job fails once instead of restarting."""
        try:
            yield
        except WorkerError as error:
            if self._runtime.config.report_fd is not None:
                self._runtime.report_failure(error, keep_group=True)
            raise

    def _call_train(self, train: Callable[[TrainingContext], object]) -> None:
        self._step_scope.reset()
        if self._objects is not None:
            if self._data is not None and not self._wrappers and not self._script_wrappers:
                gc.collect()  # A plain DDP wrapper of the previous call keeps its autograd hooks until it is collected.
            self._wrappers.clear()
            for wrapper in self._script_wrappers:
                wrapper.attach()
            self._data = DataIterator(
                self._position,
                self.engine,
                self._objects.data_records,
                self._objects.before_fetch,
                self._objects.after_epoch,
                self._objects.data_loaders,
            )
        self._is_training = True
        is_new_run = self.engine.step == 0
        try:
            train(self)
            self._step_scope.raise_if_interrupted()
            if self._data is not None:
                self._data.check_step_count()
        except DivergedError as error:
            # Only a run that starts from step 0 is checked at once. Later differences may be hardware faults.
            if is_new_run and self.engine.step == self._first_update_step:
                raise UsageError(
                    "the parameters differ between ranks after the first optimizer step, so the gradients were not "
                    "averaged. Run the forward pass through the wrapper that ctx.ddp(model) returns"
                ) from error
            raise
        except (NameError, ZeroDivisionError):
            if self._data is not None and self._data.has_only_replayed:
                logger.error(
                    "training resumed after the last batch of an epoch, so the loop over ctx.batches() ran zero "
                    "times. The code after that loop must not rely on variables or counts that its body sets"
                )
            raise
        finally:
            self._is_training = False
            for wrapper in self._wrappers:
                wrapper.release()

    def _before_optimizer_step(self, optimizer: Optimizer, *_: object) -> None:
        assert self._objects is not None
        if self._objects.is_tracked(optimizer):
            if not self._step_scope.is_active:
                raise UsageError("optimizer.step() was called outside `with ctx.step():`. Move it into the block")
            is_reproducible = self._wrappers or self._script_wrappers or self.world_size <= 2
            if self.engine.checks.is_pending and not is_reproducible and find_wrappers():
                self.engine.checks.add_unchecked("the order in which a new DDP wrapper sums gradients; use ctx.ddp()")
            self.engine.before_update()
            self._objects.before_update()
            self._first_update_step = self._first_update_step or self.engine.step + 1
            self._runtime.heartbeat.enter(Phase.UPDATING)

    def _enter_phase_in_step(self, phase: Phase) -> None:
        if self._step_scope.is_active:
            self._runtime.heartbeat.enter(phase)

    def _require_training(self, method: str) -> None:
        if not self._is_training:
            raise UsageError(f"ctx.{method}() can be called only inside the train function that is passed to ctx.run()")

    def _require_data(self, method: str) -> DataIterator:
        self._require_training(method)
        if self._data is None:
            raise UsageError(f"ctx.{method}() is not available with a custom TrainingState, which tracks its own data")
        return self._data

    def _claim_checkpoint_directory(self) -> None:
        config = self._runtime.config
        claims: set[Path | None] = {config.job_dir.resolve()} if config.job_dir is not None else set()
        if config.report_fd is not None:
            claims.add(None)
        if claims & _used_directories or self._runtime.heartbeat.has_finished_run:
            raise UsageError(
                "another TrainingContext has already run on this rank, and this one would resume from its "
                "checkpoints. Use one job per training run, or outside a job one checkpoint_dir per context"
            )
        _used_directories.update(claims)


class _StepScope(AbstractContextManager[None]):
    """The context manager of `TrainingContext.step`. It also notices a loop that swallows the failure of a step."""

    def __init__(self, engine: RecoveryEngine) -> None:
        self._engine = engine
        self.reset()

    def reset(self) -> None:
        self.is_active = False
        self._interruption: Callable[[], BaseException] | None = None

    def raise_if_interrupted(self) -> None:
        if self._interruption is not None:
            raise self._interruption()

    @override
    def __enter__(self) -> None:
        self.raise_if_interrupted()
        if self.is_active:
            raise UsageError("`with ctx.step():` blocks cannot be nested")
        if self._engine.is_complete:
            raise UsageError(f"the loop started another step although total_steps ({self._engine.step}) is reached")
        self._engine.begin_step()
        self.is_active = True

    @override
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.is_active = False
        if error is not None:
            self._record_interruption(error)
            return
        try:
            self._engine.end_step()
        except BaseException as failure:
            self._record_interruption(failure)
            raise

    def _record_interruption(self, error: BaseException) -> None:
        """Keep only a description, because the exception would keep the frames of the train function alive."""
        description = f"{type(error).__name__}: {error}"
        if isinstance(error, TrainingStopped):
            self._interruption = TrainingStopped
        elif is_peer_failure(error):
            self._interruption = lambda: PeerGoneError(description)
        elif is_device_failure(error):
            self._interruption = lambda: RuntimeError(description)
        else:
            self._interruption = lambda: UsageError(
                f"the loop continued after a step failed with {description}. The ranks may now differ, so let the "
                "exception propagate, or handle it inside `with ctx.step():`"
            )


class _ScriptHooks(TrainingHooks):
    """Adds the epoch and the values of `TrainingContext.log` to progress reports, and compares small objects."""

    needs_latest_loss = False

    def __init__(self, objects: ObjectState | None, position: DataPosition, metrics: Mapping[str, Any]) -> None:
        self._objects = objects
        self._position = position
        self._metrics = metrics
        self._loss: float | None = None

    @override
    def on_sync_point(self, engine: RecoveryEngine) -> None:
        if self._objects is not None:
            self._objects.check_replicated_once()

    @override
    def extend_progress(self, engine: RecoveryEngine, progress: Progress, *, is_final: bool) -> Progress:
        metrics = dict(self._metrics)
        if progress.loss is not None:  # The final report has none if the last step was reported already.
            self._loss = progress.loss
        return replace(progress, loss=self._loss, epoch=self._position.last_batch_epoch, metrics=metrics)
