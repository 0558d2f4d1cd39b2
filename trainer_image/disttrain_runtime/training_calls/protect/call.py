"""`ProtectCall`: one `with protect(...)` block, as the client of a `TrainingSession`."""

from __future__ import annotations

import itertools
import linecache
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from types import FrameType
from typing import Any

import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.framework.calls import LoopEntry, hash_description
from disttrain_runtime.distributed.arrival import wait_for_arrivals
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.errors import EntrypointError, InexactRecoveryError, RecoveryError, UsageError
from disttrain_runtime.instrumentation.files.recorder import RECORDER
from disttrain_runtime.instrumentation.observer import resume_saves
from disttrain_runtime.rank import script_metrics
from disttrain_runtime.rank.checks import Check
from disttrain_runtime.rank.connection import get_connection, report_fixed_workers
from disttrain_runtime.rank.features import is_enabled, switch_off
from disttrain_runtime.rank.losses import LossSource
from disttrain_runtime.recovery.client import Finished, SaveReason, Start, is_from_memory
from disttrain_runtime.recovery.data.passes import is_dispatcher
from disttrain_runtime.recovery.restore import script_group
from disttrain_runtime.recovery.session import connect_for_training
from disttrain_runtime.recovery.state.rank_state import capture_rng, restore_rng, to_bytes
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.system.patching import Feature, Patch, Scope, override_value
from disttrain_runtime.torch_compat import ddp as ddp_compat
from disttrain_runtime.torch_compat.autograd import add_backward_listener
from disttrain_runtime.torch_compat.compiler import disable_dynamo
from disttrain_runtime.torch_compat.pipelining import report_split_backward
from disttrain_runtime.training_calls.frames import find_iteration
from disttrain_runtime.training_calls.hyperparameters import apply_hyperparameters
from disttrain_runtime.training_calls.loop_common import files
from disttrain_runtime.training_calls.loop_common.client import LoopClient, get_config
from disttrain_runtime.training_calls.loop_common.entry import describe_entry, has_zero_rates
from disttrain_runtime.training_calls.loop_common.loss import StepLoss
from disttrain_runtime.training_calls.loop_common.pipelines import ShapeInference
from disttrain_runtime.training_calls.loop_common.roots import LoopObjects
from disttrain_runtime.training_calls.protect.arguments import (
    keep_own_state,
    list_owners,
    may_hold_position,
    sort_arguments,
)
from disttrain_runtime.training_calls.protect.loader import EpochPosition, TrainingLoader
from disttrain_runtime.training_calls.protect.usage import UsageCheck

_CREATE_DDP = Patch("torch.nn.parallel:DistributedDataParallel.__init__", feature=Feature.PROTECT, scope=Scope.BLOCK)
_CACHES = ("_eval_epoch_iterator",)
"""Attributes of a model that are no state. Keras keeps its validation iterator, and resets it before each use."""
_KIND, _VERSION = "protect", 1
_NO_STEPS = "all training would be lost, because no step has ended yet. Call session.end_step() after each update"
_MAX_STEPS_WITHOUT_BATCH = 100
"""How many further steps may train on one batch. After more, the end of each step is a sync point."""
_ARRIVAL_SECONDS = 30
_blocks = itertools.count()


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockPosition:
    """The position of a block, as snapshots and checkpoints hold it.

    Attributes:
        rng: The state of the global generators.
        rng_after_step: Their state at the end of the step, if that was earlier.
        loader: The position of the loader, if there is one.
        is_at_request: Whether a batch was being requested. A new process then loads the state again at that request.
        layouts: The buckets of each DDP wrapper.
        schedules: The result of `ShapeInference.capture`.
        entry: The settings with which the block has started.
    """

    rng: bytes
    rng_after_step: bytes
    loader: EpochPosition | None
    is_at_request: bool
    layouts: Sequence[ddp_compat.BucketLayout | None]
    schedules: Mapping[str, Any]
    entry: LoopEntry
    kind: str = _KIND
    version: int = _VERSION


class _Stage(Enum):
    """Where a call is between the ends of two steps."""

    RESUMING = auto()
    """After a restore, and before the loader has reached its position."""
    BETWEEN_STEPS = auto()
    COMPUTING = auto()
    """After a backward pass."""


class _AlreadyFinished(BaseException):
    """Leaves a block that has ended before the restart, and that would otherwise train past its result."""


def open_call(objects: Mapping[str, object], caller: FrameType) -> ProtectCall | None:
    """Restore and protect the objects. Return None in a process that is not a rank of a job. Collective.

    Raises:
        UsageError: The objects cannot be protected, or something else already protects this training.
    """
    if (connection := get_connection()) is not None and connection.is_taken_over:
        raise UsageError(
            "protect() was entered inside a training call that is already protected "
            f"({connection.instrumentation.integration}). Remove protect(), and pass further state to "
            "register_state(). If that call is a loop around the block, remove --resume-loops instead"
        )
    if not is_enabled(Feature.PROTECT) or connect_for_training() is None:
        return None
    world_size, assigned = dist.get_world_size() if dist.is_initialized() else 1, get_config().rank_info.world_size
    if world_size != assigned:
        raise UsageError(
            f"protect() was entered with {world_size} of the job's {assigned} ranks in the process group. Call "
            "torch.distributed.init_process_group() before the block, or run the job with one rank (--workers 1)"
        )
    is_certain = connection is None or not connection.has_separated  # Or a rank may still be in the previous block.
    if world_size > 1 and not wait_for_arrivals(f"blocks/{next(_blocks)}", _ARRIVAL_SECONDS, is_certain=is_certain):
        switch_off(Feature.PROTECT, f"not all ranks have entered it within {_ARRIVAL_SECONDS} s", "for this block")
        return None
    found, roots, loader = sort_arguments(objects, caller)
    if found.obstacle:
        raise UsageError(f"protect() cannot restore this model, because {found.obstacle}")
    call = ProtectCall(found, {name: value for name, value in objects.items() if value is not loader}, loader, caller)
    call.open(roots)
    return call


class ProtectCall(LoopClient):
    """Protects one block. The constructor, `open`, `end_step` and `close` are collectives.

    Attributes:
        usage: Checks the first steps.
        start_epoch: The epoch of the restored position.
        is_finished: Whether the block had ended before the restart.
    """

    def __init__(self, objects: LoopObjects, arguments: Mapping[str, object], loader: Any, caller: FrameType) -> None:
        iteration = find_iteration()
        key = f"{_KIND}:{caller.f_code.co_name}"
        source = hash_description(linecache.getlines(caller.f_code.co_filename))
        entry = describe_entry(caller, key, "", objects, iteration, source=source, loops={key: source})
        objects.variables = {}
        super().__init__(objects, entry, iteration.key, has_own_resume=False)
        group = self._session.group
        readers = group if is_dispatcher(loader) else SoloGroup(0, 1, objects.device)
        self._loader = None if loader is None else TrainingLoader(loader, self._session.checks, readers)
        self.usage = UsageCheck(objects, arguments, self._loader, self._report)
        self._inference = ShapeInference(objects.schedules)
        self._loss = StepLoss([each.engine for each in objects.engines])
        self._exit = ExitStack()
        self._stage = _Stage.BETWEEN_STEPS
        self._restored: BlockPosition | None = None
        """The position from which this process continues, until its first step has ended."""
        self._layouts: Sequence[ddp_compat.BucketLayout | None] | None = None
        self._rng_after_step = b""
        self._is_at_request = False
        self._needs_request = True
        """Whether the sync points are at requests for a batch, if there is a loader."""
        self._failure: BaseException | None = None
        self._start_step = self._synced_step = self._steps_without_batch = self.start_epoch = 0
        self.is_finished = False

    @property
    def step(self) -> int:
        """The number of completed steps."""
        return self._session.step

    @property
    def done_batches(self) -> int:
        """The number of batches that the next pass over the loader leaves out."""
        return 0 if self._loader is None or self._loader.target is None else self._loader.target.batches

    # The block

    def open(self, given: Mapping[str, object]) -> None:
        """Load the newest state into the objects, and start tracking them."""
        session, group = self._session, self._session.group
        with ExitStack() as stack:
            start = stack.enter_context(session.protect(self))
            # The script counts its steps and its batches, and their meaning depends on the number of ranks.
            report_fixed_workers(group.world_size // group.local_world_size)
            roots = self._objects.add_roots(given)
            excluded = {**roots.excluded, **list_owners(given)}
            omits_frozen = group.world_size == 1 or script_group.has_watched_set_up()
            session.track_state(
                replace(
                    roots, excluded=excluded, ignored=dict.fromkeys(roots.models, _CACHES), omits_frozen=omits_frozen
                )
            )
            if (position := session.read_position()) is not None:
                self._restore(
                    start,
                    files.build_position(
                        BlockPosition, to_bytes(position["loops"]), self._entry, kind=_KIND, version=_VERSION
                    ),
                    given,
                )
            self._start_step = self._synced_step = session.step
            self.usage.knows_position = any(map(may_hold_position, given.values()))
            self.usage.start()
            stack.callback(self.usage.stop)
            stack.callback(self._outside_input.close)
            stack.callback(self._inference.close)
            stack.callback(add_backward_listener(self._begin_backward))
            stack.enter_context(_CREATE_DDP.apply(self._create_wrapper))
            stack.enter_context(report_split_backward())
            stack.enter_context(self._loss.watch_scalers())
            stack.enter_context(
                override_value(script_metrics, "record_metrics", disable_dynamo(partial(self._log_metrics)))
            )
            if self._loader is not None:
                stack.enter_context(self._loader.follow(self))
            else:
                self._begin_step()
            self._exit = stack.pop_all()

    def close(self, error: BaseException | None) -> bool:
        """Save the result, or handle the error that has ended the block. Return whether to suppress that error."""
        if error is not None and not isinstance(error, _AlreadyFinished):
            self._exit.__exit__(type(error), error, error.__traceback__)
            return False
        with self._exit:
            if self._failure is not None:
                raise self._failure
            if self.is_finished and self._restored is not None:  # The block may have changed the result again.
                self._load_again(self._restored)
            elif self._stage is _Stage.COMPUTING and self.step == self._start_step:
                raise UsageError(
                    "the block of protect() has trained without a call of session.end_step(), so none of its steps "
                    "was protected. Call it after each update"
                )
            elif self._stage is _Stage.RESUMING and self._restored is not None and self._restored.is_at_request:
                lost = f"the steps after step {self.step} (the block has ended without reading its loader again)"
                self._session.checks.add_not_restored(lost, Check.DATA_POSITION)
            self._session.finish_steps()
            if self.step and not self.is_finished:
                is_left_early = self._loader is not None and self._loader.is_left_early
                has_ended = is_left_early or has_zero_rates(self._objects.optimizers)
                self._session.save(SaveReason.RESULT, is_exhausted=not has_ended)
        return error is not None

    @contextmanager
    def _record_failure(self) -> Iterator[None]:
        """Raise an error again at each later step, in case the trainer catches it. The other ranks may be anywhere."""
        if self._failure is not None:
            raise self._failure
        try:
            yield
        except BaseException as error:
            self._failure = error
            raise

    def _report(self, lost: str, fix: str, *parts: Check) -> None:
        self._session.status.add_problem(lost, fix)
        if self._session.checks.may_have_lost_problems:
            self._session.checks.add_not_restored(lost, *parts)

    @override
    def describe_data_obstacle(self) -> str:
        return self._outside_input.describe() if self._loader is None else ""

    # Steps

    def _begin_step(self) -> None:
        self._loss.pop()  # Backward passes between two steps belong to neither.
        self._session.begin_step()
        if self._loader is None:  # An evaluation may follow.
            self._session.status.enter_phase(Phase.BETWEEN_STEPS)

    def _begin_backward(self, tensors: object) -> None:
        if self._loader is not None and self._loader.is_own_thread():
            with self._record_failure():
                self._loader.note_use()
        if self._loader is None and self._stage is not _Stage.COMPUTING:
            self._session.status.enter_phase(Phase.SYNCHRONIZING)
        self._stage = _Stage.COMPUTING if self._stage is not _Stage.RESUMING else self._stage
        self._loss.add(tensors)
        self.usage.add_backward(tensors)
        if self.usage.pop_missing_steps():  # Without a step, there is no sync point at which the ranks would report.
            self._session.status.set_not_recoverable((_NO_STEPS,))

    def end_step(self, loss: Tensor | float | None) -> None:
        """See `LoopSession.end_step`."""
        if self.is_finished:
            self._session.status.add_note(
                "a block of protect() that had finished before the restart has made another step. That step was "
                "undone, and the rest of the block was skipped. Train only if session.is_finished is False"
            )
            raise _AlreadyFinished
        session = self._session
        with self._record_failure():
            has_batch = self._loader is not None and self._loader.latest is not None
            if self._loader is not None:
                self._loader.end_step()
            self.usage.end_step()
            self._read_layouts()
            session.end_step(session.step + 1)
            self._stage, self._restored = _Stage.BETWEEN_STEPS, None
            RECORDER.advance_to(session.step)
            if (total := self._loss.pop()) is not None and loss is None:
                session.status.progress.add_loss(total, 1, session.step, LossSource.BACKWARD_PASS)
            elif loss is not None:
                session.status.progress.add_loss(loss, 1, session.step)
            if self._needs_sync_after_step(has_batch=has_batch):
                self._run_sync_point(is_at_request=False)
                self._begin_step()
            else:
                self._rng_after_step = capture_rng()
            session.status.enter_phase(Phase.BETWEEN_STEPS)

    def _needs_sync_after_step(self, *, has_batch: bool) -> bool:
        """Return whether no request for a batch will be the sync point of this step."""
        if self._loader is None or (current := self._loader.current) is None or not self._needs_request:
            return True
        if current.is_over and has_batch:
            return current.num_steps == 1 and not current.first_index  # Each step has a pass of its own.
        self._steps_without_batch = 0 if has_batch else self._steps_without_batch + 1
        # One step may follow an epoch, to apply the gradients of its last batches.
        if self._steps_without_batch > (1 if current.is_over else _MAX_STEPS_WITHOUT_BATCH):
            self._needs_request = False
            self._report(
                "the batches that the loop keeps for later steps",
                "Take each step's batch from the loader, and do not store batches, as itertools.cycle does",
                Check.DATA_POSITION,
            )
        return current.is_over or not self._needs_request

    def _read_layouts(self) -> None:
        if self._layouts is None:
            self._layouts = ddp_compat.read_needed_layouts(self._objects.ddp_wrappers, self._session.group.world_size)

    def _run_sync_point(self, *, is_at_request: bool, postpones: bool = False) -> None:
        self._synced_step, self._is_at_request = self.step, is_at_request
        self._sync(postpones=postpones)
        self._is_at_request = False

    def _log_metrics(self, values: Mapping[str, Any]) -> None:
        if self._stage is not _Stage.RESUMING and not self.is_finished:
            self._report_metrics(self.step + (self._stage is _Stage.COMPUTING), values)

    @override
    def _capture_position(self) -> bytes:
        position = BlockPosition(
            rng=capture_rng(),
            rng_after_step=self._rng_after_step if self._is_at_request else b"",
            loader=None if self._loader is None else self._loader.capture(),
            is_at_request=self._is_at_request,
            layouts=self._layouts or (),
            schedules=self._inference.capture(),
            entry=self._entry,
        )
        return files.encode_position(position)

    # The interface of a `LoaderListener`

    def begin_load(self, *, has_steps: bool, is_at_end: bool) -> None:
        """Pass a sync point if this is the first request after a step."""
        with self._record_failure():
            if has_steps and is_at_end:
                self._session.end_epoch()
            if has_steps and self._synced_step < self.step:
                # After the last batch, some trainers would resume this epoch and others the next one.
                self._run_sync_point(is_at_request=True, postpones=is_at_end)
                self._stage = _Stage.BETWEEN_STEPS
            if self._stage is not _Stage.COMPUTING:
                self._begin_step()

    def end_pass(self) -> None:
        """Allow the time for what follows an epoch."""
        if self._stage is not _Stage.COMPUTING:
            self._session.status.enter_phase(Phase.BETWEEN_STEPS)

    def signal_progress(self) -> None:
        """See `LoaderListener`."""
        self._session.status.enter_phase(Phase.STARTING)

    def restore_around(self, seek: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """See `LoaderListener`."""
        assert self._restored is not None
        with self._record_failure():
            rng = capture_rng()
            iterator = seek()
            if self._restored.is_at_request:
                self._load_again(self._restored)
            else:
                restore_rng(rng)
            self._stage = _Stage.BETWEEN_STEPS
            self._begin_step()
        return iterator

    # Resuming

    def _restore(self, start: Start, position: BlockPosition, given: Mapping[str, object]) -> None:
        session = self._session
        earlier = position.entry
        if is_from_memory(start) and not self._entry.may_continue(earlier):
            raise RecoveryError(
                "this call of protect() has other callers or settings than the call whose state is in memory, and no "
                "edit of a file explains that. If the script draws its settings, give it a seed"
            )
        if (earlier.world_size, earlier.partition) != (self._entry.world_size, self._entry.partition):
            raise EntrypointError(
                f"protect() has saved the state of {earlier.world_size} ranks, which cannot continue with another "
                f"number or arrangement of ranks. It is kept. Use the same {earlier.world_size} ranks, or set "
                "spec.checkpoint.resume to Never to start over"
            )
        self.is_finished = isinstance(start, Finished)
        self._layouts = position.layouts
        self._impose_layouts(0)
        session.restore()
        self._inference.restore(position.schedules)
        if self._apply_new_settings(earlier):
            keep_own_state(given)
        self._restored = position
        self._restore_loader(position)
        if not self.is_finished:
            resume_saves(session.step)
        restore_rng(position.rng_after_step or position.rng)
        session.status.enter_phase(Phase.BETWEEN_STEPS)

    def _impose_layouts(self, first: int) -> None:
        for wrapper, layout in list(zip(self._objects.ddp_wrappers, self._layouts or (), strict=False))[first:]:
            if layout is not None and not ddp_compat.find_attach_obstacle(wrapper):
                ddp_compat.replace_buckets(wrapper, layout)

    def _create_wrapper(self, initialize: Callable[..., None], wrapper: Any, *args: Any, **kwargs: Any) -> None:
        """Follow a wrapper of DDP that the trainer creates before its first step."""
        with self._session.replicas.keep_restored():
            initialize(wrapper, *args, **kwargs)
        if self.step == self._start_step:
            index = len(self._objects.ddp_wrappers)
            self._objects.wrappers[f"wrapper {index} of the trainer"] = wrapper
            self._impose_layouts(index)

    def _apply_new_settings(self, earlier: LoopEntry) -> bool:
        """Let the values that this run sets differently take effect, report them, and return whether there are any."""
        if changed := self._entry.list_changed_settings(earlier):
            apply_hyperparameters(self._objects.optimizers, earlier.hyperparameters, self._entry.hyperparameters)
            self._session.checks.add_change(f"settings that have changed ({summarize_names(changed)})")
        return self._entry.source != earlier.source or bool(changed)

    def _restore_loader(self, position: BlockPosition) -> None:
        saved, checks = position.loader, self._session.checks
        if saved is None or self._loader is None:
            if saved is not None or self._loader is not None:
                checks.add_not_restored("the data position (only one of the runs has a loader)", Check.DATA_POSITION)
            return
        restarts_epoch = bool(saved.batches) and get_config().identity.source.is_incomplete and not self.is_finished
        if restarts_epoch and get_config().run.require_exact:
            raise InexactRecoveryError(
                f"the loader cannot return to its position at step {self.step}. The job fails because "
                "spec.recovery.requireExact is set. Turn that option off to start the epoch again"
            )
        if restarts_epoch:
            lost = f"the position at step {self.step} (the loader cannot return to it, so its epoch starts again)"
            checks.add_not_restored(lost, Check.DATA_POSITION)
        if restarts_epoch or self.is_finished:
            saved = replace(saved, batches=0)
        self._loader.restore(saved)
        self.start_epoch = saved.epoch
        if saved.batches:
            self._stage = _Stage.RESUMING

    def _load_again(self, position: BlockPosition) -> None:
        # A single rank may look at a batch before it trains.
        with override_value(self, "_can_communicate", False):
            self._session.restorer.restore()
        self._apply_new_settings(position.entry)
        restore_rng(position.rng)
