"""`LoopCall`: one execution of an outermost training loop, as the client of a `TrainingSession`.

The sync point of a step is the top of the step loop's next iteration, where a new process simply goes on. A script
that resumes by itself may be further by then. Its variables are put back, and the steps in between are repeated.
"""

from __future__ import annotations

import json
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, field
from enum import Enum, auto
from types import FrameType
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import DataLoader
from typing_extensions import override

from disttrain_contract.paths import parse_call_number
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.framework.calls import LoopEntry
from disttrain_runtime.errors import (
    EntrypointError,
    InexactRecoveryError,
    PositionError,
    RecoveryError,
    TrainingStopped,
    WorkerError,
)
from disttrain_runtime.instrumentation.loops.marks import Loop
from disttrain_runtime.instrumentation.observer import read_optimizer_step, resume_saves
from disttrain_runtime.instrumentation.records import get_incarnation
from disttrain_runtime.instrumentation.saves.recorder import RECORDER
from disttrain_runtime.integrations.deepspeed.support import describe_overridden_settings
from disttrain_runtime.integrations.frames import find_iteration, write_frame
from disttrain_runtime.integrations.loops import cursor, fallback, files, initial_values, outputs, pacing
from disttrain_runtime.integrations.loops.client import LoopClient, get_config
from disttrain_runtime.integrations.loops.cursor import Cursor
from disttrain_runtime.integrations.loops.engines import report_updates
from disttrain_runtime.integrations.loops.entry import (
    apply_hyperparameters,
    describe_entry,
    has_zero_rates,
    list_values,
)
from disttrain_runtime.integrations.loops.holders import Holders, list_named_layers
from disttrain_runtime.integrations.loops.layers import keep_own_state, list_layers, needs_variables
from disttrain_runtime.integrations.loops.loss import StepLoss
from disttrain_runtime.integrations.loops.pipelines import ShapeInference
from disttrain_runtime.integrations.loops.roots import LoopObjects, list_parameters
from disttrain_runtime.integrations.loops.variables import (
    FrameVariables,
    list_frames,
    read_scalars,
)
from disttrain_runtime.rank.checks import Check
from disttrain_runtime.rank.connection import report_fixed_workers
from disttrain_runtime.rank.losses import LossSource
from disttrain_runtime.recovery.client import (
    Finished,
    Fresh,
    FromScript,
    SaveReason,
    Start,
    is_from_memory,
)
from disttrain_runtime.recovery.data.passes import has_unknown_workers
from disttrain_runtime.recovery.rank_state import (
    capture_rng,
    restore_rng,
    to_bytes,
)
from disttrain_runtime.recovery.tracking.clocks import ClockChange, describe_clock
from disttrain_runtime.recovery.tracking.kinds import add_trainer_package
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.system.patching import patch_attribute
from disttrain_runtime.torch_compat import ddp as ddp_compat
from disttrain_runtime.torch_compat.pipelining import report_split_backward

_GRADIENT_CHECK_UPDATES = 3
_GRADIENT_CHECK_STEPS = 64
"""For how many steps after an optimizer's first update the gradients are watched, as another may never step."""
_REPEATABLE_SECONDS = 60.0
"""How much training is repeated rather than to continue from the script's own checkpoint."""
_OWN_RESUME = "whatever the script's own resume leaves out (its checkpoint was the newest)"


class _StepPart(Enum):
    """Where a call is, between two tops of its step loop."""

    SEEKING = auto()
    """On the way to the restored position. An update here belongs to another loop, and is undone."""
    COMPUTING = auto()
    UPDATING = auto()
    """After some of the step's optimizers."""
    UPDATED = auto()


@dataclass(slots=True)
class _OpenLoop:
    """A loop that has been entered.

    Attributes:
        name: Its key, and how often its parent's iteration has entered it.
        backward_passes: Those of the call when it was entered.
        top: The small state and the generators at the top of its iteration, if it is around the step loop.
        began: The step at which its iteration began, or None before the first one.
        entered: How often this iteration has entered each inner loop.
        is_on_path: Whether it is one of the loops of the restored position.
        is_cut_short: Whether the last loop inside it was left before its end.
    """

    loop: Loop
    name: str
    backward_passes: int
    cursor: Cursor | None = None
    top: Mapping[str, Any] = field(default_factory=dict)
    began: int | None = None
    entered: Counter[str] = field(default_factory=Counter)
    is_on_path: bool = False
    is_cut_short: bool = False


class LoopCall(LoopClient):
    """Protects a loop and those inside it. The constructor and `open` are collectives.

    Attributes:
        is_open: Whether the outermost loop is running.
    """

    def __init__(self, loop: Loop, objects: LoopObjects) -> None:
        self._outputs = outputs.take()
        self._clock = describe_clock(objects.variables.items())
        self._variables = FrameVariables(loop.assigned)
        self._loops = [_OpenLoop(loop, loop.key, 0)]
        iteration = find_iteration()
        entry = describe_entry(loop.frame, loop.key, loop.target, objects, iteration)
        has_own_resume = fallback.has_own_resume(entry, _read_own_step(objects))
        super().__init__(objects, entry, iteration.key, has_own_resume=has_own_resume)
        # The ranks may be in different loops.
        loop.can_skip = not self._session.group.all_reduce_max([not loop.can_skip])[0]
        self._inference = ShapeInference(objects.schedules)
        self._loss = StepLoss([each.engine for each in objects.engines])
        self._exit = ExitStack()
        self._step_part = _StepPart.COMPUTING
        self._step_loop: _OpenLoop | None = None
        self._step_key = ""
        self._outer_keys: set[str] = set()
        """The loops that have been around a step loop. One of them may also make updates of its own."""
        self._backward_passes = self._synced_passes = 0
        self._is_accumulating = False
        """Whether the step loop has ended with gradients that no update has used."""
        self._updates: Counter[int] = Counter()
        self._parameter_ids = objects.trained_ids
        self._failure: BaseException | None = None
        self._depth = self._calls = 0
        self._calls_per_step = 1
        self._holders = Holders(objects.wrappers)
        self._layouts: list[ddp_compat.BucketLayout | None] | None = None
        self._leftover: set[int] = set()
        """The parameters that had a gradient at the last top, which has not been cleared since."""
        self._gradient_hooks = ExitStack()
        self._known_iterators: dict[int, object] = {}
        self._target: Mapping[str, Any] = {}
        """The position to go to."""
        self._restart: fallback.EpochRestart | None = None
        """Set on the way to the start of the interrupted epoch, if the position itself is lost."""
        self._offset: int | None = None
        """The sum of `EpochRestart.offset` over the whole training, or None if it has never lost its position."""
        self._initial_values = b""
        self._list_newer_values: Callable[[], list[str]] | None = None
        """Set on the way back from the script's own, later state. See `initial_values.restore_values`."""
        self._gap = 1
        self._intervals: Sequence[int] = ()
        """Only the multiples of these and of `_gap` are sync points of the session. All ranks have the same."""
        self._lengths: dict[str, int] = {}
        """The most steps that an iteration of each loop has had."""
        self._num_steps = self._num_tops = self._watched_until = 0
        self._first_step_at = self._top_seconds = 0.0
        self._is_inside = self._is_finished = self.is_open = False

    @override
    def prepare_review(self) -> None:
        frames = self._list_frames()
        self._variables.read(frames)
        self._locate_iterators(frames)
        if any(each.is_accumulating for each in self._objects.engines):
            self._report("the gradients that DeepSpeed has accumulated", "End each iteration after its update")
        for each in self._loops[:-1]:
            if each.top and "row" not in each.top:  # This iteration is longer than all earlier ones.
                each.top = {**each.top, "row": self._session.pack_counters(), "is_late": True}
        seconds = time.monotonic() - self._first_step_at
        gap = pacing.choose_gap(self._num_steps, seconds, self._num_tops, self._top_seconds)
        self._gap = self._session.group.all_reduce_max([gap])[0]

    # The call

    def open(self) -> None:
        """Find the state to continue from, and start tracking."""
        session = self._session
        loop = self._loops[0].loop
        own_step = _read_own_step(self._objects)
        add_trainer_package(loop.frame.f_globals.get("__name__", "__main__"))
        with ExitStack() as stack:
            repeatable = int(_REPEATABLE_SECONDS / (RECORDER.earlier_step_seconds or math.inf))
            start = stack.enter_context(session.protect(self, own_step=own_step, repeatable_steps=repeatable))
            if not self._objects.can_resize or get_config().run.require_exact:
                report_fixed_workers(session.group.world_size // session.group.local_world_size)
            known = [max(own_step, RECORDER.loaded_step), self._entry.has_optimizer_state, *_read_intervals()]
            script_step, has_resumed, *self._intervals = session.group.all_reduce_max(known)
            # With the same step, the script's state may still be the later one, as after the end of an epoch.
            if script_step >= start.step > 0 or (has_resumed and not script_step):
                self._read_start(start, own_step)
                self._undo_own_resume()
                self._track_state()
            else:
                self._track_state()  # This overlaps with the transfer of a snapshot.
                self._read_start(start, own_step)
            self._rename_models()
            if self._offset is not None:
                stack.enter_context(fallback.hold_final_rates())
            self._restore_outputs(start)
            stack.enter_context(patch_attribute(cursor, "is_training", True))
            stack.callback(self._gradient_hooks.close)
            stack.callback(self._holders.clear)
            stack.callback(self._inference.close)
            stack.enter_context(report_split_backward())
            stack.enter_context(self._loss.watch_scalers())
            stack.enter_context(report_updates(self._objects.engines, self.begin_update, self.end_update))
            for note in filter(None, (describe_overridden_settings(each.engine) for each in self._objects.engines)):
                session.status.add_note(note)
            self._exit = stack.pop_all()
        self.is_open = True

    def _restore_outputs(self, start: Start) -> None:
        # A rank's set-up is not watched if its record cannot be read.
        if not self._session.group.all_reduce_max([self._outputs is None])[0] and self._outputs is not None:
            frame = self._loops[0].loop.frame
            values, position = list_values(frame, self._objects), self._target.get("outputs") or {}
            is_continued = not isinstance(start, Fresh | FromScript)
            self._outputs.restore(self._session, frame, values, position, is_continued=is_continued)

    def _track_state(self) -> None:
        frame = self._loops[0].loop.frame
        with suppress(Exception):  # The script's objects may fail in any way when they are inspected.
            self._initial_values = initial_values.record_values(frame, self._objects)
        holders, namespace = self._holders, self._variables.namespace
        assigned = self._loops[0].loop.assigned
        self._session.track_state(
            self._objects.build_roots(frame, namespace, self._is_positioned, lambda: holders.live, assigned)
        )

    def _rename_models(self) -> None:
        """Give the models their saved names, which differ after an edit, or if only one of the runs uses DDP."""
        models, names = self._objects.models, self._target.get("models", ())
        if len(names) == len(models) and {*names} != {*models}:
            unused = (name for name in names if name not in models)
            self._objects.models = {name if name in names else next(unused): each for name, each in models.items()}
            self._track_state()

    def _undo_own_resume(self) -> None:
        if not self._target or self._is_finished or self._entry.list_changed_settings(self._earlier_entry):
            return
        self._list_newer_values = lambda: ["its variables"]
        try:
            if record := self._target.get("initial_values"):
                frame = self._loops[0].loop.frame
                self._list_newer_values = initial_values.restore_values(frame, self._objects, record)
        except Exception as error:
            if self._restart is None:
                raise PositionError(f"the script's own resume cannot be undone ({error!r})") from error

    def _read_start(self, start: Start, own_step: int) -> None:
        session = self._session
        self._is_finished = isinstance(start, Finished)
        if (position := session.read_position()) is None:
            if isinstance(start, FromScript) and start.is_plain:  # Going to the position has failed.
                session.checks.add_not_restored("whatever the script's own resume leaves out")
            elif own_step and get_incarnation() > 1:  # It usually loses the random state, and nothing can prove that.
                session.checks.add_not_restored(_OWN_RESUME)
            elif own_step:
                session.checks.add_unchecked(_OWN_RESUME)
            return
        self._target = files.decode_position(to_bytes(position["loops"]))
        self._calls_per_step = self._target["calls"]
        if is_from_memory(start) and not self._entry.may_continue(self._earlier_entry):
            raise RecoveryError(
                f"the loop in line {self._loops[0].loop.line} has other callers or settings than the one whose state "
                "is in memory. If the script draws its settings, give it a seed"
            )
        if conflict := self._entry.describe_size_conflict(self._earlier_entry):
            raise EntrypointError(conflict)
        self._offset = self._target["offset"]
        self._step_part = _StepPart.SEEKING
        if self._entry.world_size > self._earlier_entry.world_size:
            seed = session.group.broadcast_bytes(self._entry.seed.encode()).decode()
            if session.group.rank >= self._earlier_entry.world_size and seed != self._entry.seed:
                # With the generators of a replica, a new rank would draw the same samples as that one.
                self._target = {**self._target, "rng": capture_rng()}
        if not self._is_finished:
            self._plan_restart()

    def _plan_restart(self) -> None:
        """Give up the position if it cannot be reached, and say so. Collective."""
        session, old, new = self._session, self._earlier_entry, self._entry
        if old.world_size != new.world_size:
            cause = "the number of ranks has changed"
            session.status.add_note(fallback.describe_resize(old, new))
        elif fallback.is_restructured(self._target, old, new):
            cause = "the structure of the loops has changed"
        elif get_config().identity.uses_plain_resume:
            cause = "the loop cannot return to it"
        else:
            return
        if get_config().run.require_exact:
            raise InexactRecoveryError(
                f"the position at step {session.step} is lost, because {cause}. The job fails because "
                "spec.recovery.requireExact is set. Undo that change, or turn that option off to start the epoch again"
            )
        plan = json.dumps(asdict(fallback.plan_restart(self._target, old, new))).encode()
        restart = self._restart = fallback.EpochRestart(**json.loads(session.group.broadcast_bytes(plan)))
        self._offset = (self._offset or 0) + restart.offset
        if restart.is_complete or self._target["is_result"]:
            effect = "training continues after the completed epoch"
        elif old.loop != new.loop and old.target != new.target:
            effect = "the loops start again"
        else:
            effect = "the interrupted epoch starts again"
        session.checks.add_not_restored(
            f"the position at step {session.step} ({cause}, so {effect} with the saved weights and optimizer)",
            Check.DATA_POSITION,
        )

    @property
    def _earlier_entry(self) -> LoopEntry:
        return LoopEntry(**json.loads(self._target.get("entry", self._encoded_entry)))

    def enter(self, loop: Loop) -> None:
        """Add a loop inside the open ones."""
        entered = self._loops[-1].entered
        entered[loop.key] += 1
        self._loops.append(_OpenLoop(loop, f"{loop.key}/{entered[loop.key]}", self._backward_passes))

    def leave(self, loop: Loop, error: BaseException | None) -> None:
        """Remove the innermost loop. After the outermost one, save the result or handle the failure."""
        if len(self._loops) > 1:
            current = self._loops.pop()
            current.cursor = None
            self._end_iteration(current)
            self._loops[-1].is_cut_short = current.is_cut_short or not loop.is_exhausted
            if current is self._step_loop:
                self._is_accumulating = self._backward_passes != self._synced_passes
            if isinstance(error, WorkerError | TrainingStopped):
                self.note_failure(error)
            elif error is None:
                self._load_if_passed(current)
                self._raise_if_failed(current)
            return
        self.is_open = False
        is_seeking = self._step_part is _StepPart.SEEKING and self._restart is None and not self._is_finished
        if is_seeking and fallback.is_script_error(error):
            with self._exit:
                raise PositionError(
                    f"the script fails with {error!r} on the way to step {self._session.step}"
                ) from error
        if error is not None:
            self._exit.__exit__(type(error), error, error.__traceback__)
            return
        with self._exit:
            self._load_if_passed(self._loops[0])
            self._raise_if_failed(self._loops[0])
            self._session.finish_steps()
            if self._outputs is not None:
                self._outputs.finish()
            is_saved = self._is_finished or (self._target.get("is_result") and not self._updates)
            if loop.can_skip and self._session.step and not is_saved:
                self._save_result(self._loops[0])

    def _save_result(self, outermost: _OpenLoop) -> None:
        frames = [outermost.loop.frame]
        self._variables.read(frames)
        self._holders.locate(frames, self._list_loop_cursors())
        self._is_inside = False
        has_ended = outermost.is_cut_short or has_zero_rates(self._objects.optimizers)
        self._session.save(SaveReason.RESULT, is_exhausted=outermost.loop.is_exhausted and not has_ended)

    def note_failure(self, error: BaseException) -> None:
        """Raise this error again at the top or the end of each loop, in case the script catches it."""
        self._failure = self._failure or error

    def log_metrics(self, values: Mapping[str, Any]) -> None:
        """Report scalars of the current step."""
        if self._step_part is _StepPart.SEEKING:
            return
        status = self._session.status
        step = self._session.step + (
            self._step_part is _StepPart.COMPUTING and self._backward_passes > self._synced_passes
        )

        def report(numbers: dict[str, float]) -> None:
            status.log_metrics(step, numbers)
            status.update_metrics({name: value for name, value in numbers.items() if name != "loss"})

        if "loss" in values:
            status.progress.add_loss(values["loss"], 1, step)
        status.progress.read_later(values, report)

    # Iterations

    def iterate(self, loop: Loop, iterable: Iterable[Any]) -> Iterator[Any]:
        """Yield the items of a `for`, from the restored position on."""
        current = self._loops[-1]
        if self._is_finished:
            self._load(self._target["rng"])
            return
        if len(self._loops) == 1:
            iterable = fallback.advance_counters(iterable, self._offset or 0)
        if (restart := self._load_at_restart(current)) is not None and restart.is_complete:
            return
        items = current.cursor = Cursor(f"the loop in line {loop.line}", iter(iterable))
        self._known_iterators |= {id(value): value for value in (iterable, items.iterator) if len(self._loops) == 1}
        if restart is not None or self._restart is not None:
            yield from self._skip_to_restart(current, items, restart)
        elif (position := self._find_position(current)) is not None:
            item = self._seek(items, position["cursor"], position["top"])
            if self._arrive(current, position):
                yield item
        while True:
            self._reach_top(current)
            try:
                item = next(items)
            except StopIteration:
                if current.loop.key == self._step_key and self._step_part is not _StepPart.SEEKING:
                    epochs = self._loops[-2].cursor if len(self._loops) > 1 else None
                    items.check_length(epochs.count - 1 if epochs else 0)
                self._session.status.enter_phase(Phase.BETWEEN_STEPS)
                return
            self._begin_body(current, is_inside=True)
            yield item

    def begin_iteration(self, loop: Loop) -> bool:
        """Handle the top of a `while`."""
        current = self._loops[-1]
        loop.is_reentered = False
        if self._is_finished:
            self._load(self._target["rng"])
            return False
        self._load_at_restart(current)
        if (position := self._find_position(current)) is not None and self._arrive(current, position):
            loop.is_reentered = True
            return True
        self._reach_top(current)
        self._begin_body(current, is_inside=False)
        return True

    def _reach_top(self, current: _OpenLoop) -> None:
        self._depth = 0  # The script may have caught an error of an optimizer.
        self._load_if_passed(current)
        self._raise_if_failed(current)
        if current is self._step_loop and self._step_part in (_StepPart.UPDATING, _StepPart.UPDATED):
            self._run_sync_point(is_inside=False)
        if self._step_part is _StepPart.COMPUTING and self._step_key in ("", current.loop.key):
            self._session.check_skipped_updates()
            self._session.begin_step()

    def _begin_body(self, current: _OpenLoop, *, is_inside: bool) -> None:
        current.entered.clear()
        is_resuming = self._step_part is _StepPart.SEEKING
        current.top = {}
        self._end_iteration(current)
        is_outer = current.loop.key in self._outer_keys or all(each.loop.key != self._step_key for each in self._loops)
        if is_outer and not is_resuming:
            self._record_top(current)
        if current.loop.key == self._step_key and current is not self._step_loop and not is_resuming:
            self._step_loop = current  # The previous epoch may have been left before the top.
            if not self._is_accumulating:
                self._run_sync_point(is_inside=is_inside)

    def _end_iteration(self, current: _OpenLoop) -> None:
        if current.began is not None:
            key = current.loop.key
            self._lengths[key] = max(self._lengths.get(key, 0), self._session.step - current.began)
            current.began = None

    def _record_top(self, current: _OpenLoop) -> None:
        """Record what the code before an inner loop starts with. That walks the objects if a sync point may follow."""
        step = current.began = self._session.step
        top: dict[str, Any] = {"numbers": read_scalars(current.loop.frame), "rng": capture_rng(), "clock": self._clock}
        length = self._lengths.get(current.loop.key, math.inf) if self._step_key else math.inf
        if step + length >= self._find_sync_step(step + (self._step_part is not _StepPart.UPDATED)):
            began = time.monotonic()
            if step:
                self._variables.read(self._list_frames())
            top["row"] = self._session.pack_counters()
            self._variables.clear()
            self._top_seconds = time.monotonic() - began
        self._num_tops += bool(length)
        current.top = top

    def _find_sync_step(self, step: int) -> int:
        return pacing.find_next_multiple(step, [self._gap, *self._intervals])

    def _signal_progress(self) -> None:
        self._session.status.enter_phase(Phase.STARTING)

    # Updates

    def begin_backward(self, tensors: object) -> None:
        """Count a backward pass that starts from these tensors."""
        self._loss.add(tensors)
        self._backward_passes += 1

    def is_own(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer's step is part of training, and not, for example, of one rank's evaluation."""
        is_known = self._depth or not self._step_key or _identify(optimizer) in self._updates
        return bool(is_known) or not self._parameter_ids.isdisjoint(map(id, list_parameters(optimizer)))

    def begin_update(self, optimizer: Optimizer) -> None:
        """Handle the start of an optimizer's step."""
        self._depth += 1
        if self._depth > 1 or self._step_part is _StepPart.SEEKING:
            return
        self._calls += 1
        if (key := _identify(optimizer)) not in self._updates:
            self._watched_until = self._num_steps + _GRADIENT_CHECK_STEPS
        self._updates[key] += 1
        self._choose_step_loop()
        if self._step_part is _StepPart.COMPUTING:
            self._step_part = _StepPart.UPDATING
            self._read_layouts()
            self._session.status.enter_phase(Phase.UPDATING)

    def _choose_step_loop(self) -> None:
        if self._backward_passes > self._synced_passes:  # A loop over the optimizers begins after the backward pass.
            index = max(i for i, each in enumerate(self._loops) if each.backward_passes < self._backward_passes)
        elif self._calls > 1 and any(each is self._step_loop for each in self._loops):
            return
        else:  # The backward pass may be in the optimizer's closure.
            index = len(self._loops) - 1
        self._set_step_loop(index)

    def _set_step_loop(self, index: int) -> None:
        self._step_loop = self._loops[index]
        self._step_key = self._step_loop.loop.key
        self._outer_keys.update(each.loop.key for each in self._loops[:index])

    def _read_layouts(self) -> None:
        if self._layouts is None:  # With two ranks, a sum does not depend on the order.
            wrappers = self._objects.ddp_wrappers if self._session.group.world_size > 2 else ()
            self._layouts = list(map(ddp_compat.read_bucket_layout, wrappers))

    def end_update(self, optimizer: Optimizer) -> None:
        """Handle the end of an optimizer's step."""
        self._depth -= 1
        if self._depth:
            return
        self._check_gradients(optimizer)  # Its closure may have cleared them.
        self._loss.note_update()
        self._synced_passes = self._backward_passes
        if self._calls == self._calls_per_step and self._step_part is _StepPart.UPDATING:
            self._end_step()
        self._session.status.enter_phase(Phase.BETWEEN_STEPS)

    def _end_step(self) -> None:
        self._session.end_step(self._session.step + 1)
        if (loss := self._loss.pop()) is not None:
            self._session.status.progress.add_loss(loss, 1, self._session.step, LossSource.BACKWARD_PASS)
        self._step_part = _StepPart.UPDATED

    def _watch_gradients(self) -> None:
        """Find out in each optimizer's first updates whether it uses gradients from before the sync point."""
        self._gradient_hooks.close()
        self._leftover.clear()
        if self._num_steps <= self._watched_until:
            for optimizer in self._objects.plain_optimizers:
                parameters = (
                    list_parameters(optimizer) if self._updates[_identify(optimizer)] < _GRADIENT_CHECK_UPDATES else ()
                )
                if (
                    first := next((p for p in parameters if type(p.grad) is Tensor and p.requires_grad), None)
                ) is not None:

                    def note_clearing(_: Tensor, parameter: Tensor = first) -> None:
                        if parameter.grad is None or parameter.grad.is_sparse or not parameter.grad.any():
                            self._leftover.discard(id(parameter))

                    self._leftover.add(id(first))
                    handle = first.register_hook(note_clearing)  # type: ignore[no-untyped-call]
                    self._gradient_hooks.enter_context(handle)

    def _check_gradients(self, optimizer: Optimizer) -> None:
        parameters = list_parameters(optimizer) if self._leftover else ()
        if any(id(p) in self._leftover and p.grad is not None and p.grad.any() for p in parameters):
            self._report("the gradients that remain from earlier steps", "Call zero_grad() in every step")

    def _report(self, lost: str, fix: str, *parts: Check) -> None:
        self._session.status.add_problem(lost, fix)
        if self._session.checks.has_restored:
            self._session.checks.add_not_restored(lost, *parts)

    # Sync points

    def _list_frames(self) -> list[FrameType]:
        return list_frames(self._loops[0].loop.frame, [each.loop.frame for each in self._loops])

    def _list_cursors(self) -> list[Cursor]:
        return [*cursor.named.values(), *self._list_loop_cursors()]

    def _list_loop_cursors(self) -> list[Cursor]:
        return [each.cursor for each in self._loops if each.cursor is not None]

    def _run_sync_point(self, *, is_inside: bool) -> None:
        if self._step_part is _StepPart.UPDATING:  # This step has had fewer optimizers than the last one.
            self._end_step()
        has_step = self._step_part is _StepPart.UPDATED
        self._calls_per_step = self._calls or self._calls_per_step
        self._calls = 0
        cursor.step_counts.clear()
        self._loss.pop()  # Backward passes between two steps belong to neither.
        self._step_part = _StepPart.COMPUTING
        self._synced_passes = self._backward_passes
        self._is_accumulating = False
        if not has_step:
            return
        self._num_steps += 1
        self._is_inside = is_inside
        step = self._session.step
        try:
            self._watch_gradients()
            RECORDER.advance_to(step)
            if self._num_steps == 1:
                self._first_step_at = time.monotonic()
                self._note_later_saves()
            if step == self._find_sync_step(step):
                self._sync()
        except BaseException as error:  # The other ranks may be anywhere in their collectives.
            self.note_failure(error)
            raise
        finally:
            self._variables.clear()
            self._holders.clear()

    def _note_later_saves(self) -> None:
        # The journal adds up the steps of all calls.
        kept = "" if self._target else RECORDER.describe_later_saves()
        if kept and parse_call_number(self._session.directory.find_call_name()) <= 1:
            self._session.status.add_note(f"The script continues from a step before its last save. {kept}")

    def _locate_iterators(self, frames: Sequence[FrameType]) -> None:
        """Find the iterators that the frames can name, and report those whose position is not known."""
        self._holders.locate(frames, self._list_loop_cursors())
        for name, iterator in self._variables.iterators.items():
            if not self._is_positioned(iterator):
                self._report(
                    f"the position of the iterator {name}",
                    "Advance it with next() in the loop's own file",
                    Check.DATA_POSITION,
                )
        if any(each.keeps_batches for each in self._list_cursors()):
            self._report("the batches that itertools.cycle keeps", cursor.KEEP_FIX, Check.DATA_POSITION)

    def _is_positioned(self, value: object) -> bool:
        is_known = id(value) in self._known_iterators or self._holders.is_restored(value)
        return is_known or any(each.iterator is value for each in self._list_cursors())

    @override
    def _capture_position(self) -> bytes:
        loops = [
            {"name": e.name, "line": e.loop.line, "cursor": e.cursor and e.cursor.capture(), "top": e.top}
            for e in self._loops
        ]
        return files.encode_position({
            "rng": capture_rng(),
            "loops": loops,
            "is_inside": self._is_inside,
            **self._holders.capture(),
            "functions": self._variables.functions,
            "calls": self._calls_per_step,
            "layouts": self._layouts,
            "schedules": self._inference.capture(),
            "entry": self._encoded_entry,
            "initial_values": self._initial_values,
            "models": list(self._objects.models),
            "offset": self._offset,
            "outputs": self._outputs and self._outputs.capture(),
            "is_result": not self.is_open,
        })  # fmt: skip

    # Resuming

    def _find_position(self, current: _OpenLoop) -> Mapping[str, Any] | None:
        """Return the position of a loop that has just been entered, if it is the next one on the way."""
        depth = len(self._loops) - 1
        if self._step_part is not _StepPart.SEEKING or current.is_on_path or depth >= len(self._target["loops"]):
            return None
        position: Mapping[str, Any] = self._target["loops"][depth]
        current.is_on_path = position["name"] == current.name and all(each.is_on_path for each in self._loops[:-1])
        return position if current.is_on_path else None

    def _load_at_restart(self, current: _OpenLoop) -> fallback.EpochRestart | None:
        """Load the state and return the plan, if training starts again at the top of this loop."""
        restart = self._restart
        if restart is None or restart.depth != len(self._loops) - 1:
            return None
        if restart.depth and self._find_position(current) is None:
            return None
        self._load(self._target["rng"])
        return restart

    def _skip_to_restart(self, current: _OpenLoop, items: Cursor, loaded: fallback.EpochRestart | None) -> list[Any]:
        """Skip the items of a `for` that are done, and return the one that has been taken to find their end."""
        if loaded is None:
            if (position := self._find_position(current)) is None:
                return []
            taken = fallback.skip_items(items, position["cursor"]["count"] - 1, position["cursor"]["number"])
            return taken if taken and self._arrive(current, position) else []
        if not loaded.count and loaded.number is None:
            return []
        # An iterator of the script may have got its count with the state, so that its number decides.
        if taken := fallback.skip_items(items, loaded.count, loaded.number):
            self._reach_top(current)
            self._begin_body(current, is_inside=True)
        return taken

    def _load_if_passed(self, current: _OpenLoop) -> None:
        """Continue after the interrupted epoch if the script has not entered its loop again."""
        if self._restart is not None and current.is_on_path and self._failure is None:
            self._load(self._target["rng"])

    def _raise_if_failed(self, current: _OpenLoop) -> None:
        if self._failure is not None:
            raise self._failure
        if self._step_part is _StepPart.SEEKING and current.is_on_path:
            line = self._target["loops"][len(self._loops)]["line"]
            raise PositionError(
                f"the script does not enter the loop in line {line} again, in which training had stopped"
            )

    def _arrive(self, current: _OpenLoop, position: Mapping[str, Any]) -> bool:
        """Continue a loop that is at its position, and return whether its current iteration is still to be run."""
        target = self._target
        if len(self._loops) < len(target["loops"]):
            # The code before the inner loop must see this iteration's state. Whatever it changes is loaded again.
            current.top = position["top"]
            if current.top.get("is_late"):
                self._session.checks.add_unchecked(f"the state at the top of the loop in line {current.loop.line}")
            if current.top:
                self._preview(current.top["row"])
                change = ClockChange(current.top.get("clock", ""), self._clock)
                write_frame(current.loop.frame, {n: change.convert(n, v) for n, v in current.top["numbers"].items()})
                restore_rng(current.top["rng"])
            return True
        if not target.get("is_result"):
            self._set_step_loop(len(self._loops) - 1)
        for key in self._variables.find_other_functions(self._list_frames(), target["functions"]):
            self._session.checks.add_not_restored(f"the function that the loop had assigned to {key}")
        self._holders.seek(self._list_frames(), target, self._session.checks, self._seek, self._signal_progress)
        self._impose_layouts(target["layouts"] or ())
        self._load(target["rng"])
        return bool(target["is_inside"])

    def _preview(self, counters: bytes | None) -> None:
        frames = self._list_frames()
        self._holders.prepare_load(frames, self._list_loop_cursors(), self._target)
        self._session.preview(counters)
        self._write_variables()

    def _seek(self, items: Cursor, position: Mapping[str, Any], top: Mapping[str, Any] | None = None) -> Any:
        def restore_variables() -> None:
            layers = list_layers(items.iterator)
            if needs_variables(layers, cursor.count_loaders(position)):
                is_outer = len(self._loops) < len(self._target["loops"])
                layers += list_named_layers(self._list_frames(), self._target)
                with keep_own_state(layers), patch_attribute(self, "_can_communicate", False):
                    self._preview((top or {}).get("row", b"") if is_outer else None)

        is_returning = self._list_newer_values is not None
        must_match = self._entry.has_optimizer_state or is_returning
        item = items.seek(
            position,
            self._session.checks,
            self._signal_progress,
            must_match=must_match,
            on_first_item=restore_variables,
        )
        if is_returning and items.starts_late:
            raise PositionError(
                f"the script's own resume has left out items before step {self._session.step}. Remove that resume, so "
                "that its data starts at the beginning"
            )
        return item

    def _impose_layouts(self, layouts: Sequence[ddp_compat.BucketLayout | None]) -> None:
        self._layouts = list(layouts)
        for wrapper, layout in zip(self._objects.ddp_wrappers, layouts, strict=False):
            if layout is not None and not ddp_compat.find_attach_obstacle(wrapper):
                ddp_compat.replace_buckets(wrapper, layout)

    def _load(self, rng: bytes) -> None:
        self._holders.prepare_load(self._list_frames(), self._list_loop_cursors(), self._target)
        self._session.restore()
        self._inference.restore(self._target.get("schedules", {}))
        self._report_edit()
        self._write_variables()
        self._variables.clear()
        if self._list_newer_values is not None and (names := self._list_newer_values()):
            self._session.checks.add_unchecked(f"what the script's own resume has set ({summarize_names(names)})")
        self._list_newer_values = None
        if not self._is_finished:
            resume_saves(self._session.step)
        self._apply_new_settings()
        self._check_other_loaders()
        restore_rng(rng)
        if self._restart is not None:
            fallback.renew_privacy_noise()
        self._loss.pop()
        self._restart = None
        self._synced_passes = self._backward_passes
        self._holders.clear()
        self._step_part = _StepPart.COMPUTING
        self._session.status.enter_phase(Phase.BETWEEN_STEPS)

    def _report_edit(self) -> None:
        earlier, frames, checks = self._earlier_entry, self._list_frames(), self._session.checks
        if self._entry.source != earlier.source:
            checks.add_unchecked("the effect of the edit of the script")
            if not self._is_finished and (names := self._variables.list_removed(frames)):
                checks.add_not_restored(f"the variables that the edit has removed ({summarize_names(names)})")

    def _write_variables(self) -> None:
        frames = self._list_frames()
        if not self._entry.is_same_run(self._earlier_entry):
            assigned = [name for each in self._loops if each.loop.frame is not frames[0] for name in each.loop.assigned]
            wrappers = set(map(id, self._objects.wrappers.values()))
            self._variables.keep_settings(frames, assigned, wrappers, only_arguments=self._restart is None)
        self._variables.write(frames)

    def _apply_new_settings(self) -> None:
        """Let the values that this run sets differently take effect, and report them."""
        earlier = self._earlier_entry
        if not (changed := self._entry.list_changed_settings(earlier)):
            return
        session = self._session
        apply_hyperparameters(self._objects.optimizers, earlier, self._entry)
        session.checks.add_unchecked(f"the effect of settings that have changed ({summarize_names(changed)})")
        if replaced := [name for name in changed if name in self._loops[0].loop.assigned]:
            session.status.add_note(
                f"the new initial value of {summarize_names(replaced)} has no effect, because the loop assigns to it "
                "and continues with the saved value"
            )

    def _check_other_loaders(self) -> None:
        """Report the persistent workers whose state is unknown, as after an evaluation that has ended early."""
        cursors = self._list_cursors()
        if not self._is_finished:
            for path, loader in self._objects.wrappers.items():
                is_unknown = isinstance(loader, DataLoader) and has_unknown_workers(loader)
                if is_unknown and not any(each.uses(loader) for each in cursors):
                    self._session.checks.add_unchecked(f"the random state of the persistent workers of {path}")


def _read_own_step(objects: LoopObjects) -> int:
    steps = [read_optimizer_step(optimizer) or 0 for optimizer in objects.plain_optimizers]
    return max(steps + [int(each.engine.global_steps) for each in objects.engines])


def _read_intervals() -> list[int]:
    """Return the steps between snapshots and between checkpoints, or 0 where the job has not set them."""
    run = get_config().run
    return [run.snapshot_every_steps or 0, run.checkpoint.every_steps or 0]


def _identify(optimizer: Optimizer) -> int:
    """Return a number that an optimizer shares with its wrappers."""
    return id(next(list_parameters(optimizer), optimizer))
