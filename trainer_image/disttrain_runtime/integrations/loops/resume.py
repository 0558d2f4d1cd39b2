"""`Resume`: takes a new process to a saved position, and loads the state there. It exists only until that load.

```python
for epoch in range(10):  # The cursor skips to the saved epoch.
    sampler.set_epoch(epoch)  # This runs again, with the variables that it had then.
    for batch in loader:  # The cursor skips to the saved batch, and all state is loaded.
        train_step(batch)
```

A script that resumes by itself may be further by then. Its variables are put back, and the steps in between are
repeated. If the position cannot be reached, the state is loaded at the start of the interrupted epoch; see `fallback`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from torch.utils.data import DataLoader

from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.framework.calls import LoopEntry
from disttrain_runtime.errors import EntrypointError, InexactRecoveryError, PositionError, RecoveryError
from disttrain_runtime.instrumentation.observer import resume_saves
from disttrain_runtime.integrations.loops import fallback, initial_values
from disttrain_runtime.integrations.loops.cursor import Cursor, inherited
from disttrain_runtime.integrations.loops.layers import keep_own_state, list_layers, needs_variables
from disttrain_runtime.integrations.loops.nest import LoopNest, OpenLoop
from disttrain_runtime.integrations.loops.position import CursorPosition, IterationStart, LoopPosition, OpenLoopPosition
from disttrain_runtime.integrations.loops.sources import list_named_layers
from disttrain_runtime.integrations.loops.state import LoopState
from disttrain_runtime.rank.checks import Check, Deviation
from disttrain_runtime.recovery.data.passes import has_unknown_workers
from disttrain_runtime.recovery.global_batch import OWN_LOOP
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state.rank_state import capture_rng, restore_rng
from disttrain_runtime.recovery.tracking.clocks import ClockChange
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.training_calls.frames import write_frame
from disttrain_runtime.training_calls.hyperparameters import apply_hyperparameters
from disttrain_runtime.training_calls.loop_common.client import get_config


class Resume:
    """The way of one rank to a position. An update on that way belongs to another loop, and is undone by the load.

    Args:
        session: The session of the call.
        nest: The open loops.
        state: The state to load into.
        entry: The settings with which this process has entered the outermost loop.
        position: The position to go to.
        is_finished: Whether the call has finished in an earlier process, so that only its result is loaded.
        suspend_collectives: Returns a block in which the client loads its weights without communicating.
        on_loaded: Runs when all state has been loaded.
    """

    def __init__(
        self,
        session: TrainingSession,
        nest: LoopNest,
        state: LoopState,
        entry: LoopEntry,
        position: LoopPosition,
        *,
        is_finished: bool,
        suspend_collectives: Callable[[], AbstractContextManager[object]],
        on_loaded: Callable[[], None],
    ) -> None:
        self.position = position
        self.is_finished = is_finished
        self._session = session
        self._nest = nest
        self._state = state
        self._entry = entry
        self._suspend_collectives = suspend_collectives
        self._on_loaded = on_loaded
        self._restart: fallback.EpochRestart | None = None
        """Set on the way to the start of the interrupted epoch, if the position itself is lost."""
        self._list_newer_values: Callable[[], list[str]] | None = None
        """Set on the way back from the script's own, later state. See `initial_values.restore_values`."""

    @property
    def is_seeking(self) -> bool:
        """Whether the loops are on the way to the exact position."""
        return self._restart is None and not self.is_finished

    # Before the loop

    def plan(self, *, is_from_memory: bool) -> None:
        """Check that the position is one of this loop, and decide where the state is loaded. Collective.

        Raises:
            RecoveryError: The state in memory belongs to another execution of the loop.
            EntrypointError: These ranks cannot load the state.
            InexactRecoveryError: The number of ranks has changed without `spec.recovery.allowBatchChange`, or the
                position is lost with `spec.recovery.requireExact`.
        """
        group, old, new = self._session.group, self.position.entry, self._entry
        if is_from_memory and not new.may_continue(old):
            raise RecoveryError(
                f"the loop in line {self._nest.outermost.line} has other callers or settings than the one whose state "
                "is in memory, and no edit of a file explains that. If the script draws its settings, give it a seed"
            )
        if conflict := new.describe_size_conflict(old):
            raise EntrypointError(conflict)
        self._state.offset = self.position.offset
        if new.world_size > old.world_size:
            seed = group.broadcast_bytes(new.seed.encode()).decode()
            if group.rank >= old.world_size and seed != new.seed:
                # With the generators of a replica, a new rank would draw the same samples as that replica.
                self.position = replace(self.position, rng=capture_rng())
        if not self.is_finished:
            self._plan_restart()

    def _plan_restart(self) -> None:
        """Give up the position if it cannot be reached, and say so. Collective."""
        session, old, new = self._session, self.position.entry, self._entry
        kind = Deviation.INCOMPLETE
        if old.world_size != new.world_size:
            session.sizes.check_unscaled(old.world_size, OWN_LOOP)
            kind = Deviation.CHOSEN
            cause = "the number of ranks has changed"
            session.status.add_note(fallback.describe_resize(old, new))
        elif fallback.is_restructured(self.position, new):
            cause = "the structure of the loops has changed"
            kind = Deviation.CHOSEN
        elif get_config().identity.source.is_incomplete:  # An earlier attempt has failed to reach the position.
            cause = "the loop cannot return to it"
        else:
            return
        if get_config().run.require_exact:
            raise InexactRecoveryError(
                f"the position at step {session.step} is lost, because {cause}. The job fails because "
                "spec.recovery.requireExact is set. Undo that change, or turn that option off to start the epoch again"
            )
        restart = self._restart = session.group.broadcast(fallback.plan_restart(self.position, new))
        self._state.offset = (self._state.offset or 0) + restart.offset
        if restart.is_complete or self.position.is_result:
            effect = "training continues after the completed epoch"
        elif old.loop != new.loop and old.target != new.target:
            effect = "the loops start again"
        else:
            effect = "the interrupted epoch starts again"
        session.checks.add_not_restored(
            f"the position at step {session.step} ({cause}, so {effect} with the saved weights and optimizer)",
            Check.DATA_POSITION,
            kind=kind,
        )

    def undo_own_resume(self) -> None:
        """Put back the variables that the script's own resume has set. Call this before the state is tracked."""
        if self.is_finished or self._entry.list_changed_settings(self.position.entry):
            return
        self._list_newer_values = lambda: ["its variables"]
        try:
            if record := self.position.initial_values:
                frame = self._nest.outermost.frame
                self._list_newer_values = initial_values.restore_values(frame, self._state.objects, record)
        except Exception as error:
            if self._restart is None:
                raise PositionError(f"the script's own resume cannot be undone ({error!r})") from error

    def rename_models(self) -> None:
        """Give the models their saved names, which differ after an edit, or if only one of the runs uses DDP."""
        objects, names = self._state.objects, self.position.models
        models = objects.models
        if len(names) == len(models) and {*names} != {*models}:
            unused = (name for name in names if name not in models)
            objects.models = {name if name in names else next(unused): each for name, each in models.items()}
            self._state.track()

    # Going to the position

    def load_at_restart(self, current: OpenLoop) -> fallback.EpochRestart | None:
        """Load the state and return the plan, if training starts again with the loop that has just been entered."""
        restart = self._restart
        if restart is None or restart.depth != self._nest.depth:
            return None
        if restart.depth and self._find_position(current) is None:
            return None
        self.load()
        return restart

    def enter_for(self, current: OpenLoop, items: Cursor) -> list[Any]:
        """Move a `for` to its position if it has one, and return the item whose iteration is still to be run."""
        if (position := self._find_position(current)) is None:
            return []
        assert position.cursor is not None
        if self._restart is None:
            taken = [self._seek(items, position.cursor, position.start)]
        else:
            taken = fallback.skip_items(items, position.cursor.count - 1, position.cursor.number)
        return taken if taken and self._arrive(current, position) else []

    def enter_while(self, current: OpenLoop) -> bool:
        """Continue a `while` if it has a position, and return whether it is inside an iteration there."""
        return (position := self._find_position(current)) is not None and self._arrive(current, position)

    def end_iteration(self, current: OpenLoop) -> None:
        """Handle a loop whose iteration has ended, although the next loop of the position may be inside it.

        Raises:
            PositionError: The exact position was inside that iteration.
        """
        if not current.is_on_path:
            return
        if self._restart is None:
            line = self.position.loops[len(self._nest.loops)].line
            raise PositionError(
                f"the script does not enter the loop in line {line} again, in which training had stopped"
            )
        self.load()  # Training continues after the interrupted epoch.

    def _find_position(self, current: OpenLoop) -> OpenLoopPosition | None:
        """Return the position of a loop that has just been entered, if it is the next one on the way."""
        nest = self._nest
        if current.is_on_path or nest.depth >= len(self.position.loops):
            return None
        position = self.position.loops[nest.depth]
        current.is_on_path = position.name == current.name and all(each.is_on_path for each in nest.loops[:-1])
        return position if current.is_on_path else None

    @property
    def _is_in_outer_loop(self) -> bool:
        return len(self._nest.loops) < len(self.position.loops)

    def _arrive(self, current: OpenLoop, position: OpenLoopPosition) -> bool:
        """Continue a loop that is at its position, and return whether its current iteration is still to be run."""
        if self._is_in_outer_loop:
            current.start = position.start
            if position.start is not None:
                self._repeat_start(current, position.start)
            return True
        target, state, checks = self.position, self._state, self._session.checks
        if not target.is_result:
            self._nest.set_step_loop(self._nest.depth)
        kind = Deviation.INCOMPLETE
        if self._entry.source != target.entry.source:
            kind = Deviation.CHOSEN
        for key in state.variables.find_other_functions(self._nest.list_frames(), target.functions):
            checks.add_not_restored(f"the function that the loop had assigned to {key}", kind=kind)
        state.sources.seek(self._nest.list_frames(), target.sources, checks, self._seek, self._signal_progress)
        state.impose_layouts(target.layouts or ())
        self.load()
        return target.is_inside

    def _repeat_start(self, current: OpenLoop, start: IterationStart) -> None:
        """Give the code before the inner loop the state of its iteration. The load undoes its changes."""
        if start.is_late:
            self._session.checks.add_unchecked(f"the state at the start of the iteration in line {current.loop.line}")
        self._preview(start.counters or b"")
        change = ClockChange(start.clock, self._state.clock)
        frame, numbers = current.loop.frame, start.numbers
        if not self._entry.is_same_run(self.position.entry):  # This run has its own rank, size and settings.
            assigned = {name for each in self._nest.loops if each.loop.frame is frame for name in each.loop.assigned}
            numbers = {name: value for name, value in numbers.items() if name in assigned}
        write_frame(frame, {name: change.convert(name, value) for name, value in numbers.items()})
        restore_rng(start.rng)

    def _seek(self, items: Cursor, position: CursorPosition, start: IterationStart | None = None) -> Any:
        def restore_variables() -> None:
            layers = list_layers(items.iterator)
            if needs_variables(layers, position.num_loaders):
                layers += list_named_layers(self._nest.list_frames(), self.position.sources)
                counters = (start.counters if start is not None else None) or b""
                with keep_own_state(layers), self._suspend_collectives():
                    self._preview(counters if self._is_in_outer_loop else None)

        is_returning = self._list_newer_values is not None
        item = items.seek(
            position,
            self._session.checks,
            self._signal_progress,
            must_match=self._entry.has_optimizer_state or is_returning,
            on_first_item=restore_variables,
        )
        if is_returning and items.starts_late:
            raise PositionError(
                f"the script's own resume has left out items before step {self._session.step}. Remove that resume, so "
                "that its data starts at the beginning"
            )
        return item

    def _signal_progress(self) -> None:
        self._session.status.enter_phase(Phase.STARTING)

    # Loading

    def _prepare_load(self) -> None:
        frames = self._nest.list_frames()
        self._state.sources.prepare_load(frames, self._nest.list_loop_cursors(), self.position.sources)
        self._state.variables.read(frames)  # A load keeps the log files and the loaders' samplers in their values.

    def _preview(self, counters: bytes | None) -> None:
        self._prepare_load()
        self._session.restorer.preview(counters)
        self._write_variables()

    def load(self) -> None:
        """Load and check all state where the loops are now. Collective."""
        session, state = self._session, self._state
        self._prepare_load()
        session.restore()
        state.inference.restore(self.position.schedules)
        self._report_edit()
        self._write_variables()
        if self.is_seeking and (names := state.variables.seek(self._nest.list_frames())):
            session.checks.add_not_restored(f"the position of {summarize_names(names)}", Check.DATA_POSITION)
        state.variables.clear()
        if self._list_newer_values is not None and (names := self._list_newer_values()):
            session.checks.add_unchecked(f"the values that the script's own resume has set ({summarize_names(names)})")
        self._list_newer_values = None
        if not self.is_finished:
            resume_saves(session.step)
            self._report_unknown_workers()
        self._apply_new_settings()
        restore_rng(self.position.rng)
        if self._restart is not None:
            fallback.renew_privacy_noise()
            cursors = {each.name: each.cursor for each in self.position.loops if each.cursor}
            for key, position in (cursors | self.position.sources.iterators).items():
                inherited[key] = [(each.record, session.checks) for each in position.loaders]
        state.sources.clear()
        self._on_loaded()

    def _report_edit(self) -> None:
        if self._entry.source == self.position.entry.source:
            return
        if not self.is_finished and (names := self._state.variables.list_removed(self._nest.list_frames())):
            lost = f"the variables that the edit has removed ({summarize_names(names)})"
            self._session.checks.add_not_restored(lost, kind=Deviation.CHOSEN)

    def _write_variables(self) -> None:
        frames, variables = self._nest.list_frames(), self._state.variables
        if not self._entry.is_same_run(self.position.entry):
            inner = [each.loop for each in self._nest.loops if each.loop.frame is not frames[0]]
            assigned = [name for loop in inner for name in loop.assigned]
            wrappers = set(map(id, self._state.objects.wrappers.values()))
            variables.keep_settings(frames, assigned, wrappers, only_arguments=self._restart is None)
        variables.write(frames)

    def _apply_new_settings(self) -> None:
        """Let the values that this run sets differently take effect, and report them."""
        if not (changed := self._entry.list_changed_settings(self.position.entry)):
            return
        session = self._session
        apply_hyperparameters(
            self._state.objects.optimizers, self.position.entry.hyperparameters, self._entry.hyperparameters
        )
        session.checks.add_change(f"settings that have changed ({summarize_names(changed)})")
        if replaced := [name for name in changed if name in self._nest.outermost.assigned]:
            session.status.add_note(
                f"the new initial value of {summarize_names(replaced)} has no effect, because the loop assigns to it "
                "and continues with the saved value"
            )

    def _report_unknown_workers(self) -> None:
        """Report the persistent workers whose state is unknown, as after an evaluation that has ended early."""
        cursors = self._nest.list_cursors()
        for path, loader in self._state.objects.wrappers.items():
            is_unknown = isinstance(loader, DataLoader) and has_unknown_workers(loader)
            if is_unknown and not any(each.uses(loader) for each in cursors):
                self._session.checks.add_unchecked(f"the random state of the persistent workers of {path}")
