"""`LoopCall`: one execution of an outermost training loop, as the client of a `TrainingSession`.

```python
for epoch in range(10):  # The call opens here, and saves its result after the last epoch.
    for batch in loader:  # A sync point precedes each batch that follows an update.
        compute_loss(model, batch).backward()
        optimizer.step()
        scheduler.step()  # This still belongs to the step.
```

The sync point of a step is just before the step loop's next iteration, where a new process can simply go on.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import Any

from torch.optim import Optimizer
from typing_extensions import override

from disttrain_contract.paths import parse_call_number
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.framework.calls import hash_description
from disttrain_runtime.errors import PositionError, TrainingStopped, WorkerError
from disttrain_runtime.instrumentation.files.recorder import RECORDER
from disttrain_runtime.instrumentation.observer import read_optimizer_step
from disttrain_runtime.instrumentation.records import get_incarnation
from disttrain_runtime.integrations.loops import cursor, fallback, outputs, streams
from disttrain_runtime.integrations.loops.cursor import Cursor
from disttrain_runtime.integrations.loops.engines import report_updates
from disttrain_runtime.integrations.loops.layers import list_layers
from disttrain_runtime.integrations.loops.nest import LoopNest, OpenLoop
from disttrain_runtime.integrations.loops.position import IterationStart, LoopPosition
from disttrain_runtime.integrations.loops.resume import Resume
from disttrain_runtime.integrations.loops.source import loading
from disttrain_runtime.integrations.loops.source.marks import Loop
from disttrain_runtime.integrations.loops.state import LoopState
from disttrain_runtime.integrations.loops.updates import GradientWatcher, StepPart, UpdateCounter
from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.rank.connection import report_fixed_workers
from disttrain_runtime.rank.losses import LossSource
from disttrain_runtime.recovery.client import Finished, Fresh, FromScript, SaveReason, Start, is_from_memory
from disttrain_runtime.recovery.data.passes import STREAM_OBSTACLE
from disttrain_runtime.recovery.global_batch import OWN_LOOP
from disttrain_runtime.recovery.state.rank_state import capture_rng, to_bytes
from disttrain_runtime.recovery.tracking.clocks import describe_clock
from disttrain_runtime.recovery.tracking.kinds import add_trainer_package
from disttrain_runtime.system.patching import override_value
from disttrain_runtime.torch_compat.pipelining import report_split_backward
from disttrain_runtime.training_calls.deepspeed.support import describe_overridden_settings
from disttrain_runtime.training_calls.frames import find_iteration
from disttrain_runtime.training_calls.loop_common import files
from disttrain_runtime.training_calls.loop_common.client import LoopClient, get_config
from disttrain_runtime.training_calls.loop_common.entry import describe_entry, has_zero_rates, list_values
from disttrain_runtime.training_calls.loop_common.loss import StepLoss
from disttrain_runtime.training_calls.loop_common.pacing import SyncSchedule
from disttrain_runtime.training_calls.loop_common.roots import LoopObjects
from disttrain_runtime.training_calls.loop_common.variables import read_scalars

_REPEATABLE_SECONDS = 60.0
"""How much training is repeated rather than to continue from the script's own checkpoint."""
_OWN_RESUME = "whatever the script's own resume leaves out (its checkpoint was the newest)"


class _Origin(Enum):
    """The state with which a call starts."""

    SCRIPT = auto()
    """The state that the script has built or loaded itself."""
    SYNC_POINT = auto()
    RESULT = auto()
    """The state in which the loop has ended. It may go on if it is longer now."""


class LoopCall(LoopClient):
    """Protects a loop and the loops inside it. The constructor and `open` are collectives.

    Attributes:
        is_open: Whether the outermost loop is running.
    """

    def __init__(self, loop: Loop, objects: LoopObjects) -> None:
        output_files = outputs.take()
        clock = describe_clock(objects.variables.items())
        iteration = find_iteration()
        source = hash_description(sorted(loading.source_ids))
        entry = describe_entry(
            loop.frame, loop.key, loop.target, objects, iteration, source=source, loops=dict(loading.loop_digests)
        )
        has_own_resume = fallback.has_own_resume(entry, _read_own_step(objects))
        super().__init__(objects, entry, iteration.key, has_own_resume=has_own_resume)
        # The ranks may be in different loops.
        loop.can_skip = not self._session.group.all_reduce_max([not loop.can_skip])[0]
        self._nest = LoopNest(loop)
        self._state = LoopState(self._session, self._nest, objects, output_files, clock)
        self._updates = UpdateCounter(objects.trained_ids)
        self._gradients = GradientWatcher(self._updates)
        self._schedule = SyncSchedule()
        self._loss = StepLoss([each.engine for each in objects.engines])
        self._resume: Resume | None = None
        self._exit = ExitStack()
        self._failure: BaseException | None = None
        self._origin = _Origin.SCRIPT
        self._is_inside = self.is_open = False

    # The call

    def open(self) -> None:
        """Find the state to continue from, and start tracking."""
        session, state = self._session, self._state
        own_step = _read_own_step(self._objects)
        add_trainer_package(self._nest.outermost.frame.f_globals.get("__name__", "__main__"))
        with ExitStack() as stack:
            repeatable = int(_REPEATABLE_SECONDS / (RECORDER.earlier_step_seconds or math.inf))
            start = stack.enter_context(session.protect(self, own_step=own_step, repeatable_steps=repeatable))
            if not self._objects.can_resize:
                report_fixed_workers(session.group.world_size // session.group.local_world_size)
            if not (isinstance(start, Finished) or session.is_dry_run):
                session.sizes.report_obstacle(OWN_LOOP)
            known = [max(own_step, RECORDER.loaded_step), self._entry.has_optimizer_state, *_read_intervals()]
            script_step, has_resumed, *self._schedule.intervals = session.group.all_reduce_max(known)
            # With the same step, the script's state may still be the later one, as after the end of an epoch.
            if script_step >= start.step > 0 or (has_resumed and not script_step):
                self._begin_resume(start, own_step)
                if self._resume is not None:
                    self._resume.undo_own_resume()
                state.track()
            else:
                state.track()  # This overlaps with the transfer of a snapshot.
                self._begin_resume(start, own_step)
            if self._resume is not None:
                self._resume.rename_models()
            if state.offset is not None:
                stack.enter_context(fallback.hold_final_rates())
            self._restore_outputs(start)
            stack.enter_context(override_value(cursor, "is_training", True))
            stack.callback(cursor.inherited.clear)
            stack.callback(self._gradients.close)
            stack.callback(self._outside_input.close)
            stack.callback(state.sources.clear)
            stack.callback(state.inference.close)
            stack.enter_context(report_split_backward())
            stack.enter_context(self._loss.watch_scalers())
            stack.enter_context(report_updates(self._objects.engines, self.begin_update, self.end_update))
            for note in filter(None, (describe_overridden_settings(each.engine) for each in self._objects.engines)):
                session.status.add_note(note)
            self._exit = stack.pop_all()
        self.is_open = True

    def _begin_resume(self, start: Start, own_step: int) -> None:
        """Plan the way to the saved position, or report that there is none. Collective."""
        session = self._session
        if (saved := session.read_position()) is None:
            if isinstance(start, FromScript) and start.is_plain:  # Going to the position has failed.
                session.checks.add_not_restored("whatever the script's own resume leaves out", kind=Deviation.CHOSEN)
            elif own_step and get_incarnation() > 1:  # It usually loses the random state, and nothing can prove that.
                session.checks.add_not_restored(_OWN_RESUME, kind=Deviation.CHOSEN)
            elif own_step:
                session.checks.add_unchecked(_OWN_RESUME)
            return
        position = LoopPosition.decode(to_bytes(saved["loops"]), self._entry)
        self._origin = _Origin.RESULT if position.is_result else _Origin.SYNC_POINT
        self._updates.calls_per_step = position.calls_per_step
        self._resume = Resume(
            session,
            self._nest,
            self._state,
            self._entry,
            position,
            is_finished=isinstance(start, Finished),
            suspend_collectives=partial(override_value, self, "_can_communicate", False),
            on_loaded=self._end_resume,
        )
        self._resume.plan(is_from_memory=is_from_memory(start))

    def _end_resume(self) -> None:
        if self._resume is not None and not self._resume.is_finished:  # A finished call skips each of its loops.
            self._resume = None
        self._loss.pop()
        self._updates.mark_gradients_used()
        self._session.status.enter_phase(Phase.BETWEEN_STEPS)

    def _restore_outputs(self, start: Start) -> None:
        output_files = self._state.outputs
        # A rank's set-up is not watched if its record cannot be read.
        if not self._session.group.all_reduce_max([output_files is None])[0] and output_files is not None:
            frame = self._nest.outermost.frame
            values = list_values(frame, self._objects)
            position = None if self._resume is None else self._resume.position.outputs
            is_continued = not isinstance(start, Fresh | FromScript)
            output_files.restore(self._session, frame, values, position, is_continued=is_continued)

    def enter(self, loop: Loop) -> None:
        """Add a loop inside the open ones."""
        self._nest.push(loop, self._updates.backward_passes)

    def leave(self, loop: Loop, error: BaseException | None) -> None:
        """Remove the innermost loop. After the outermost one, save the result or handle the failure."""
        if not self._nest.depth:
            try:
                self._close(error)
            finally:
                self._resume = None  # It refers to this call, and a cycle would keep the model in memory.
            return
        ended = self._nest.pop()
        self._record_length(ended)
        if ended is self._nest.step_loop:
            self._updates.is_accumulating = self._updates.has_new_gradients
        if isinstance(error, WorkerError | TrainingStopped):
            self.note_failure(error)
        elif error is None:
            self._check_iteration(ended)
            if ended is self._nest.step_loop and self._resume is None:
                self._session.end_epoch()

    def _close(self, error: BaseException | None) -> None:
        self.is_open = False
        if self._resume is not None and self._resume.is_seeking and fallback.is_script_error(error):
            with self._exit:
                raise PositionError(
                    f"the script fails with {error!r} on the way to step {self._session.step}"
                ) from error
        if error is not None:
            self._exit.__exit__(type(error), error, error.__traceback__)
            return
        outermost = self._nest.loops[0]
        with self._exit:
            self._check_iteration(outermost)
            self._session.finish_steps()
            if self._state.outputs is not None:
                self._state.outputs.finish()
            is_saved = self._origin is _Origin.RESULT and not self._updates.has_updated
            if outermost.loop.can_skip and self._session.step and not (is_saved or self._session.is_dry_run):
                self._state.read_result()
                self._is_inside = False
                has_ended = outermost.is_cut_short or has_zero_rates(self._objects.optimizers)
                self._session.save(SaveReason.RESULT, is_exhausted=outermost.loop.is_exhausted and not has_ended)

    def note_failure(self, error: BaseException) -> None:
        """Raise this error again after each iteration and each loop, in case the script catches it."""
        self._failure = self._failure or error

    def log_metrics(self, values: Mapping[str, Any]) -> None:
        """Report scalars of the current step."""
        if self._resume is None:
            is_in_step = self._updates.part is StepPart.COMPUTING and self._updates.has_new_gradients
            self._report_metrics(self._session.step + is_in_step, values)

    # Iterations

    def iterate(self, loop: Loop, iterable: Iterable[Any]) -> Iterator[Any]:
        """Yield the items of a `for`, from the restored position on."""
        nest = self._nest
        current = nest.loops[-1]
        if self._resume is not None and self._resume.is_finished:
            self._resume.load()
            return
        if not nest.depth:
            iterable = fallback.advance_counters(iterable, self._state.offset or 0)
        restart = None if self._resume is None else self._resume.load_at_restart(current)
        if restart is not None and restart.is_complete:
            cursor.inherit_now(current.name, iterable)
            return
        items = current.cursor = Cursor(f"the loop in line {loop.line}", iter(iterable), key=current.name)
        if not nest.depth:
            self._state.add_header_values(iterable, items.iterator)
        if self._resume is not None:
            yield from self._resume.enter_for(current, items)
        elif restart is not None and (restart.count or restart.number is not None):
            # An iterator of the script may have got its count with the state, so that its number decides.
            for item in fallback.skip_items(items, restart.count, restart.number):
                self._prepare_iteration(current)
                self._begin_body(current, is_inside=True)
                yield item
        while True:
            self._prepare_iteration(current)
            try:
                item = next(items)
            except StopIteration:
                self._session.status.enter_phase(Phase.BETWEEN_STEPS)
                return
            self._begin_body(current, is_inside=True)
            yield item

    def begin_iteration(self, loop: Loop) -> bool:
        """Return whether a `while` goes on to its condition."""
        current = self._nest.loops[-1]
        loop.is_reentered = False
        if (resume := self._resume) is not None:
            if resume.is_finished:
                resume.load()
                return False
            if resume.load_at_restart(current) is None and resume.enter_while(current):
                loop.is_reentered = True
                return True
        self._prepare_iteration(current)
        self._begin_body(current, is_inside=False)
        return True

    def _check_iteration(self, current: OpenLoop) -> None:
        """Raise the error that an iteration has caught, or let the resume handle an iteration that it has not left."""
        if self._failure is not None:
            raise self._failure
        if self._resume is not None:
            self._resume.end_iteration(current)

    def _prepare_iteration(self, current: OpenLoop) -> None:
        """Run before a loop takes its next item or evaluates its condition."""
        updates = self._updates
        updates.depth = 0  # The script may have caught an error of an optimizer.
        self._check_iteration(current)
        if self._resume is not None:
            return
        if current is self._nest.step_loop and updates.part is not StepPart.COMPUTING:
            self._run_sync_point(is_inside=False)
        if updates.part is StepPart.COMPUTING and self._nest.step_key in ("", current.loop.key):
            self._session.check_skipped_updates()
            self._session.begin_step()

    def _begin_body(self, current: OpenLoop, *, is_inside: bool) -> None:
        nest = self._nest
        current.entered.clear()
        current.start = None
        self._record_length(current)
        if self._resume is not None:
            return
        if nest.is_outer(current):
            self._record_start(current)
        if current.loop.key == nest.step_key and current is not nest.step_loop:
            nest.step_loop = current  # The previous epoch may have been left before its sync point.
            if not self._updates.is_accumulating:
                self._run_sync_point(is_inside=is_inside)

    def _record_length(self, current: OpenLoop) -> None:
        if current.began is not None:
            self._schedule.add_length(current.loop.key, self._session.step - current.began)
            current.began = None

    def _record_start(self, current: OpenLoop) -> None:
        """Record the state with which an outer iteration starts. That walks the objects if a sync point may follow."""
        step = current.began = self._session.step
        numbers, rng, counters = read_scalars(current.loop.frame), capture_rng(), None
        key = current.loop.key if self._nest.step_key else None
        if self._schedule.begin_iteration(key, step, is_sync_pending=self._updates.part is StepPart.UPDATED):
            began = time.monotonic()
            if step:
                self._state.variables.read(self._nest.list_frames())
            counters = self._session.restorer.pack_counters()
            self._state.variables.clear()
            self._schedule.record_seconds = time.monotonic() - began
        current.start = IterationStart(numbers=numbers, rng=rng, clock=self._state.clock, counters=counters)

    # Updates

    def begin_backward(self, tensors: object) -> None:
        """Count a backward pass that starts from these tensors."""
        self._loss.add(tensors)
        self._updates.backward_passes += 1

    def is_own(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer's step is part of training, and not, for example, of one rank's evaluation."""
        return not self._nest.step_key or self._updates.is_known(optimizer)

    def begin_update(self, optimizer: Optimizer) -> None:
        """Handle the start of an optimizer's step."""
        updates = self._updates
        updates.depth += 1
        if updates.depth > 1 or self._resume is not None:
            return
        self._gradients.begin_update(optimizer)
        updates.add_update(optimizer)
        passes = updates.backward_passes if updates.has_new_gradients else None
        self._nest.choose_step_loop(passes, is_first_update=updates.calls == 1)
        if updates.part is StepPart.COMPUTING:
            updates.part = StepPart.UPDATING
            self._state.read_layouts()
            self._session.status.enter_phase(Phase.UPDATING)

    def end_update(self, optimizer: Optimizer) -> None:
        """Handle the end of an optimizer's step."""
        updates = self._updates
        updates.depth -= 1
        if updates.depth:
            return
        if self._gradients.has_leftover(optimizer):  # Its closure may have cleared them, so this cannot be earlier.
            self._state.report_loss("the gradients that remain from earlier steps", "Call zero_grad() in every step")
        self._loss.note_update()
        updates.mark_gradients_used()
        if updates.has_all_updates:
            self._end_step()
        self._session.status.enter_phase(Phase.BETWEEN_STEPS)

    def _end_step(self) -> None:
        self._session.end_step(self._session.step + 1)
        if (loss := self._loss.pop()) is not None:
            self._session.status.progress.add_loss(loss, 1, self._session.step, LossSource.BACKWARD_PASS)
        self._updates.part = StepPart.UPDATED

    # Sync points

    def _run_sync_point(self, *, is_inside: bool) -> None:
        if self._updates.part is StepPart.UPDATING:  # This step has had fewer optimizers than the last one.
            self._end_step()
        has_step = self._updates.part is StepPart.UPDATED
        self._updates.begin_step()
        cursor.step_counts.clear()
        self._loss.pop()  # Backward passes between two steps belong to neither.
        if not has_step:
            return
        self._is_inside = is_inside
        step = self._session.step
        try:
            self._gradients.watch_step(self._objects.plain_optimizers)
            RECORDER.advance_to(step)
            self._schedule.add_step(time.monotonic())
            if self._schedule.num_steps == 1 and self._origin is _Origin.SCRIPT:
                self._note_later_saves()
            if self._schedule.is_sync_step(step):
                self._sync()
        except BaseException as error:  # The other ranks may be anywhere in their collectives.
            self.note_failure(error)
            raise
        finally:
            self._state.clear()

    def _note_later_saves(self) -> None:
        kept = RECORDER.describe_later_saves()
        # The journal adds up the steps of all calls.
        if kept and parse_call_number(self._session.directory.find_call_name()) <= 1:
            self._session.status.add_note(f"The script trains from a step before its last save. {kept}")

    @override
    def prepare_review(self) -> None:
        self._state.read()
        for each in self._nest.loops[:-1]:
            if each.start is not None and each.start.counters is None:  # It is longer than all earlier iterations.
                each.start = replace(each.start, counters=self._session.restorer.pack_counters(), is_late=True)
        self._schedule.gap = self._session.group.all_reduce_max([self._schedule.propose_gap(time.monotonic())])[0]

    @override
    def describe_data_obstacle(self) -> str:
        step_loop = self._nest.step_loop or self._nest.loops[-1]
        named = [each for each in self._state.sources.cursors if each.has_advanced]
        cursors = [*self._nest.list_loop_cursors(), *named]
        if any(each.reads_stream_again for each in cursors):
            return STREAM_OBSTACLE
        if any(each.has_loaders or streams.has_stream(each.iterator) for each in cursors):
            return ""
        for each in filter(None, [step_loop.cursor, *named]):
            if not each.counts_upward and list_layers(each.iterator):
                return f"the items of {each.name} come from no DataLoader, and may not be available a second time"
        return self._outside_input.describe()

    @override
    def _capture_position(self) -> bytes:
        calls = self._updates.calls_per_step
        return files.encode_position(
            self._state.capture(
                self._entry, calls_per_step=calls, is_inside=self._is_inside, is_result=not self.is_open
            )
        )


def _read_own_step(objects: LoopObjects) -> int:
    steps = [read_optimizer_step(optimizer) or 0 for optimizer in objects.plain_optimizers]
    return max(steps + [int(each.engine.global_steps) for each in objects.engines])


def _read_intervals() -> list[int]:
    """Return the steps between snapshots and between checkpoints, or 0 where the job has not set them."""
    run = get_config().run
    return [run.snapshot_every_steps or 0, run.checkpoint.every_steps or 0]
