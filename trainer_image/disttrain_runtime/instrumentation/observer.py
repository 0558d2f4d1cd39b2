"""Observes an unchanged script through the global hooks of `torch.optim`: its steps, its resume and its weights.

The first optimizer step makes the process the rank, unless it already is. A step costs a few microseconds, because a
thread sends the progress reports, and the weights are checked only now and then, before each save, and at the end.
"""

from __future__ import annotations

import atexit
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, ValuesView
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from disttrain_contract import env
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import PROGRESS_SECONDS, RESULT_NOT_STORED, Finding, Progress, Trials
from disttrain_contract.stall import Phase
from disttrain_contract.step_times import MIN_STEPS
from disttrain_runtime.errors import FAILED
from disttrain_runtime.instrumentation import activity, gpus, records, trials, unprotected, weights
from disttrain_runtime.instrumentation.exits import exit_rank, print_message
from disttrain_runtime.instrumentation.files import repair
from disttrain_runtime.instrumentation.files.recorder import RECORDER
from disttrain_runtime.instrumentation.resume import ResumeEvidence, StepRecords, infer_restore
from disttrain_runtime.instrumentation.steps import PartialUpdates, StepCounter
from disttrain_runtime.instrumentation.stored_result import has_state_since
from disttrain_runtime.rank import training_start
from disttrain_runtime.rank.connection import AgentConnection, connect, get_connection
from disttrain_runtime.rank.features import guarded, is_enabled
from disttrain_runtime.rank.identity import identify_training
from disttrain_runtime.rank.step_timer import TIMER
from disttrain_runtime.serialization.non_finite import ValueClass, scan_values
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.torch_compat.autograd import is_capturing_graph
from disttrain_runtime.torch_compat.lazy import has_default_group
from disttrain_runtime.torch_compat.optimizers import INIT_OPTIMIZER_STATE, record_step
from disttrain_runtime.torch_compat.tensors import get_version
from disttrain_runtime.torch_compat.updates import AfterUpdate, BeforeUpdate, add_update_listener

CHECK_SECONDS, MAX_CHECK_FRACTION = 1.0, 0.002
"""The shortest interval between two periodic checks of the weights, and the fraction of the time that they may take."""
MAX_DISCARDED_OPTIMIZERS = 100
"""After this many optimizers are gone, new ones are not checked. Some methods create one in every step."""
MAX_RECORDED_OPTIMIZERS = 4
MAX_TRACED_OPTIMIZERS = 100
"""The number of optimizers that are assigned to trials."""
TIMES_SECONDS, MAX_TIMES_PER_SECOND = 5.0, 20
"""The shortest interval between two reports of a rank's step times, and the rate of these reports in a large job."""
TIMED_STEPS = 3 * MIN_STEPS
"""The steps in such a report. The operator warns after a single comparison, so it needs more than a session."""

_DESTRUCTOR = Patch("torch.optim:Optimizer.__del__", feature=Feature.NAN_DETECTION, scope=Scope.PROCESS)
_LOAD_WEIGHTS = Patch("torch.nn:Module.load_state_dict", feature=Feature.RESUME_DETECTION, scope=Scope.PROCESS)


@dataclass(slots=True)
class _OptimizerEntry:
    """An optimizer that has been called. It holds no reference that would keep a discarded model in memory."""

    number: int
    reference: weakref.ref[Optimizer]
    span: trials.OptimizerSpan
    masks: frozenset[int] | None = None
    """The IDs of its parameters that had infinite values from the start, or None if its weights are not checked."""
    is_unread: bool = False
    """Whether `masks` is left to the first check, so that its step does not wait for the device."""
    is_stepping: bool = False
    parts: PartialUpdates = field(default_factory=PartialUpdates)
    parameter: weakref.ref[Tensor] | None = None
    version: int = 0
    """The version counter of `parameter`, which is its first, after its last update."""

    def has_own_weights(self) -> bool:
        """Return whether its parameters exist, and nothing else seems to have changed them since its last update."""
        parameter = self.parameter() if self.parameter is not None else None
        return parameter is not None and _read_version(parameter) == self.version


def _read_version(parameter: Tensor) -> int:
    return 0 if parameter.is_inference() else get_version(parameter)


class WeightMonitor:
    """Reports NaN and infinite weights, and ends the rank if the job has a rule for them."""

    def __init__(self, connection: AgentConnection, *, is_fatal: bool) -> None:
        self._connection = connection
        self.is_fatal = is_fatal
        self._broken: weakref.ref[Tensor] | None = None
        """The parameter that was reported."""
        self._has_reported_nan = False

    def check(self, optimizers: list[tuple[Optimizer, _OptimizerEntry]]) -> list[str]:
        """Check optimizers, each given with its entry, and return the fingerprints of their weights if finite."""
        summaries = [(weights.summarize_weights(optimizer), entry) for optimizer, entry in optimizers]
        for summary, entry in summaries:
            # A sweep may have reset the model for its next trial since the optimizer's last update.
            entry.span.is_broken = bool(summary.with_nan) or (entry.span.is_broken and not entry.has_own_weights())
        broken = [parameter for summary, entry in summaries for parameter in summary.find_non_finite(entry.masks or ())]
        with_nan = [parameter for summary, _ in summaries for parameter in summary.with_nan]
        if (broken and self._broken is None) or (with_nan and not self._has_reported_nan):
            self._broken = weakref.ref((with_nan or broken)[0])
            self._has_reported_nan = bool(with_nan)
            self._report(broken, has_nan=bool(with_nan))
        elif not broken and self._is_repaired():
            self._broken, self._has_reported_nan = None, False
            step = self._connection.heartbeat.step
            finding = Finding(failure_class=FailureClass.NON_FINITE, step=step, message="", is_resolved=True)
            self._connection.reporter.report_observation(finding)
        return [] if broken else [summary.fingerprint for summary, _ in summaries]

    def _is_repaired(self) -> bool:
        """Return whether the reported parameter is finite again. A model that was discarded stays reported."""
        parameter = self._broken() if self._broken is not None else None
        values = weights.get_local_values(parameter) if parameter is not None else None
        return values is not None and scan_values([[values]])[0].worst is ValueClass.FINITE

    def _report(self, broken: list[Tensor], *, has_nan: bool) -> None:
        kind = "NaN" if has_nan else "infinite"
        step = self._connection.heartbeat.step
        reporter = self._connection.reporter
        count = "a parameter" if len(broken) == 1 else f"{len(broken)} parameters, the first"
        rank = records.get_rank()
        message = f"the weights are {kind} after step {step} on rank {rank}: {count} of shape {list(broken[0].shape)}"
        reporter.report_observation(
            Finding(failure_class=FailureClass.NON_FINITE, step=step, message=message, may_be_harmless=not has_nan)
        )
        # The restart that the rule asks for would come after the script has saved these weights.
        if self.is_fatal and not self._connection.heartbeat.is_tolerated(FailureClass.NON_FINITE):
            exit_rank(FailureClass.NON_FINITE, FAILED, message, step)
        print_message(message)


class ScriptObserver:
    """The state behind the hooks, in the process that is the rank."""

    def __init__(
        self, connection: AgentConnection, monitor: WeightMonitor, step_records: StepRecords, other_trials: int = 0
    ) -> None:
        """`other_trials` is the number of ranks that train models of their own."""
        self._other_trials = other_trials
        self.connection = connection
        connection.on_review = self._check_periodically
        self.update_count = 0
        self._monitor = monitor
        self._records = step_records
        self._heartbeat = connection.heartbeat
        self._counter = StepCounter()
        self._entries: dict[int, _OptimizerEntry] = {}
        """By the ID of the optimizer."""
        self._optimizer_count = 0
        self._history: list[_OptimizerEntry] = []
        """The first entries, including those of discarded optimizers."""
        self._trials: Trials | None = None
        self._updated_at = 0.0
        self.has_saved_result = False
        self._is_step_absolute = False
        self._has_unsaved_update = False
        self._check_at = 0.0
        self._reported: Progress | None = None
        self._times_due_at = 0.0
        self._counted_step = 0
        """The last step that the hooks counted. An integration's own report of a step has more than the number."""
        self._sampler = activity.start_sampler(self._heartbeat)

    def begin_update(self, optimizer: Optimizer) -> None:
        """Handle the start of `optimizer.step`."""
        if not self.connection.is_taken_over:
            unprotected.begin_update()
        entry = self._entries.get(id(optimizer))
        if entry is None or entry.reference() is not optimizer:
            entry = self._add_optimizer(optimizer)
        if RECORDER.observer is None and self.owns_saves():
            self._begin_recording(self._heartbeat.step)
        entry.is_stepping = True

    def end_update(self, optimizer: Optimizer) -> None:
        """Handle the end of `optimizer.step`."""
        entry = self._entries.get(id(optimizer))
        if entry is None or not entry.is_stepping:  # A subclass that calls `super().step()` runs the hooks twice.
            return
        entry.is_stepping = False
        self.update_count += 1
        self._has_unsaved_update = True
        self._sampler.thread_id = threading.get_ident()
        first = next((parameter for group in optimizer.param_groups for parameter in group["params"]), None)
        self._record_update(entry, first)
        is_continued = entry.parts.continues_update(id(first), map(id, optimizer.state))
        begins_step = not is_continued and self._counter.begins_step(entry.number)
        if begins_step and (self.owns_saves() or RECORDER.is_saving):  # A framework's step also ends the last save.
            if RECORDER.is_saving and self._can_check():
                weights.wait_for_gpus([optimizer])  # Only a completed step shows that the other ranks have saved.
            RECORDER.end_step()
        if begins_step and not self.connection.is_taken_over:
            self._heartbeat.enter(Phase.LOADING, self._heartbeat.step + 1)
            self._counted_step = self._heartbeat.step
            self._time_step(first)
            if self._reported is None:  # The first step marks the end of a recovery.
                self.report_progress()
            unprotected.count_step()
            self._heartbeat.announce_step(self._counted_step)
        if not self.connection.is_taken_over:  # The check waits for the device, as only a session's review may.
            self._check_periodically()

    def _record_update(self, entry: _OptimizerEntry, first: Tensor | None) -> None:
        self.has_saved_result = False
        self._updated_at = time.time()  # noqa: TID251 - it is compared with the times of files
        entry.span.last_update = self.update_count
        if first is not None:
            entry.parameter, entry.version = weakref.ref(first), _read_version(first)

    @guarded(Feature.NAN_DETECTION)
    def check_before_save(self) -> None:
        """Check the weights, and record their step so that a later incarnation recognizes them."""
        # One checkpoint often consists of several files. A session has its own checks, and can repeat the steps,
        # unless a rule fails the job.
        if self._has_unsaved_update and (self._monitor.is_fatal or not self.connection.is_taken_over):
            self._has_unsaved_update = False
            fingerprints = self._check_weights()
            if self._is_step_absolute:
                self._records.add(fingerprints[:MAX_RECORDED_OPTIMIZERS], self._heartbeat.step)

    def discard(self, optimizer: Optimizer) -> None:
        """Check the final weights of an optimizer that is being destroyed, as when the script's `main` returns."""
        if (entry := self._entries.pop(id(optimizer), None)) is not None:
            self._counter.forget(entry.number)
            if entry.masks is not None and self._can_check():
                self._monitor.check([(optimizer, entry)])
            entry.span.has_ended = True

    def finish(self) -> None:
        """Report the last step and check the final weights."""
        self.report_progress()
        guarded(Feature.NAN_DETECTION)(self._check_weights)()
        self._entries.clear()
        if not hasattr(sys, "last_value"):  # An uncaught exception sets it.
            self._report_trials(is_final=True)
            self._check_result_is_stored()
            RECORDER.record_exit()

    @guarded(Feature.NAN_DETECTION)
    def _report_trials(self, *, is_final: bool = False) -> None:
        """Report the trials if they have changed. The agent adds those of the rank's other processes."""
        found = trials.group_trials(entry.span for entry in self._history)
        is_final = is_final or any(entry.span.is_broken for entry in self._history[-1:])
        has_finite = trials.has_finite_trial(found, is_final=is_final)
        script = identify_training(sys.argv).script
        message = Trials(script=script, pid=os.getpid(), count=len(found) + self._other_trials, has_finite=has_finite)
        if message != self._trials:
            self._trials = message
            self.connection.reporter.report_observation(message)

    @guarded(Feature.SAVE_PROTECTION)
    def _check_result_is_stored(self) -> None:
        """Report if the last checkpoint has failed, and the script has not saved its weights either."""
        problem, job_dir = self.connection.reporter.checkpoint_problem, os.environ.get(env.JOB_DIR)
        if problem is None or not job_dir or self.has_saved_result or has_state_since(job_dir, self._updated_at):
            return
        message = f"the script has not saved its final weights, and step {problem.step} could not be saved"
        problem = replace(problem, reason=RESULT_NOT_STORED, message=f"{message} for it: {problem.message}")
        self.connection.reporter.report_observation(problem)

    def report_progress(self) -> None:
        """Report the step if it has changed, and if this rank is the one that reports it."""
        step = self._heartbeat.step
        progress = Progress(step=step, saved_step=RECORDER.saved_step)
        if not self.connection.is_taken_over and step == self._counted_step != 0 and progress != self._reported:
            self._reported = progress
            if self._is_reporter():
                self.connection.reporter.report_observation(progress)

    def run_background_work(self) -> None:
        """Send progress reports. This never returns."""
        while True:
            time.sleep(PROGRESS_SECONDS)
            if self._reported is not None:
                self.report_progress()

    def _time_step(self, parameter: Tensor | None) -> None:
        """Measure and report the steps of this rank."""
        if parameter is None:
            return
        now = time.monotonic()
        if not TIMER.is_started:
            TIMER.start(parameter.device, self.connection.reporter.report_observation)
            self._times_due_at = now + TIMES_SECONDS
        TIMER.end_step(self._counted_step)
        if now >= self._times_due_at:
            world_size = 1
            if has_default_group():
                world_size = torch.distributed.get_world_size()
            self._times_due_at = now + max(TIMES_SECONDS, world_size / MAX_TIMES_PER_SECOND)
            if (times := TIMER.summarize(records.get_rank(), TIMED_STEPS)).steps >= TIMED_STEPS:
                self.connection.reporter.report_observation(times)

    def owns_saves(self) -> bool:
        """Return whether the script saves with its own code. Trainer and Lightning have their own protection."""
        is_own_loop = not self.connection.is_taken_over or self.connection.instrumentation.integration == "Loop"
        return is_own_loop and get_connection() is self.connection

    def resume_saves(self, step: int) -> None:
        """Protect the script's saves from a step to which the runtime has restored its loop."""
        if RECORDER.observer is None:
            self._begin_recording(step)
            RECORDER.resume()

    def _begin_recording(self, step: int | None) -> None:
        RECORDER.begin(step, self)
        repair.settle(has_started_over=step == 0)

    def _is_reporter(self) -> bool:
        # Of the ranks that a launcher starts, the one that connects need not be the first.
        return os.environ.get("RANK" if self.connection.has_inherited_socket else "GROUP_RANK", "0") == "0"

    def _add_optimizer(self, optimizer: Optimizer) -> _OptimizerEntry:
        span = trials.OptimizerSpan(first_update=self.update_count, last_update=self.update_count)
        entry = self._entries[id(optimizer)] = _OptimizerEntry(self._optimizer_count, weakref.ref(optimizer), span)
        self._optimizer_count += 1
        if len(self._history) < MAX_TRACED_OPTIMIZERS:
            own = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
            for earlier in self._history:
                if earlier.parameter is not None and id(earlier.parameter()) in own and earlier.has_own_weights():
                    span.continues = earlier.span.first_update
            self._history.append(entry)
        if self.connection.is_taken_over:
            entry.is_unread = True
            return entry
        training_start.announce(training_start.StartKind.OBSERVED)
        fingerprint = self._read_initial_weights(optimizer, entry)
        if entry.number == 0:
            self._report_restore(optimizer, fingerprint or "")
        return entry

    @guarded(Feature.NAN_DETECTION)
    def _read_initial_weights(self, optimizer: Optimizer, entry: _OptimizerEntry) -> str:
        if self._optimizer_count - len(self._entries) > MAX_DISCARDED_OPTIMIZERS or not self._can_check():
            return ""
        summary = weights.summarize_weights(optimizer)
        entry.masks = frozenset(map(id, summary.with_infinity))
        return summary.fingerprint

    def _report_restore(self, optimizer: Optimizer, fingerprint: str) -> None:
        steps = self._records.read()
        evidence = ResumeEvidence(
            recorded_step=steps.get(fingerprint),
            optimizer_step=read_optimizer_step(optimizer),
            has_loaded_weights=_has_loaded_weights or not is_enabled(Feature.RESUME_DETECTION),
            is_first_run=records.get_incarnation() == 1 or (env.JOB_DIR in os.environ and not steps),
        )
        restore = infer_restore(evidence)
        self._is_step_absolute = restore.source != "unknown"
        if self._is_step_absolute and evidence.recorded_step is None:
            self._records.add([fingerprint], restore.step)
        self._heartbeat.enter(Phase.STARTING, restore.step)
        self._begin_recording(restore.step if self._is_step_absolute else None)
        if self._is_reporter():
            restore = replace(restore, skipped=repair.describe_repairs(), kept=RECORDER.describe_later_saves() or "")
            self.connection.reporter.report_observation(replace(restore, training=identify_training(sys.argv)))

    def _check_periodically(self, is_urgent: bool = False) -> None:
        if time.monotonic() >= self._check_at or is_urgent:
            self._check_at = math.inf  # It stays so if the check fails.
            self._check_and_schedule()

    @guarded(Feature.NAN_DETECTION)
    def _check_and_schedule(self) -> None:
        seconds = 0.0
        if self._can_check():
            optimizers = (entry.reference() for entry in list(self._entries.values()))
            weights.wait_for_gpus(filter(None, optimizers))  # The rest of the step is not part of the cost.
            start = time.monotonic()
            self._check_weights()
            seconds = time.monotonic() - start
        self._check_at = time.monotonic() + max(CHECK_SECONDS, seconds / MAX_CHECK_FRACTION)

    def _check_weights(self) -> list[str]:
        for entry in list(self._entries.values()):
            if entry.is_unread and (optimizer := entry.reference()) is not None:
                entry.is_unread = False
                self._read_initial_weights(optimizer, entry)
        entries = [(entry.reference(), entry) for entry in list(self._entries.values()) if entry.masks is not None]
        optimizers = [(optimizer, entry) for optimizer, entry in entries if optimizer is not None]
        fingerprints = self._monitor.check(optimizers) if self._can_check() else []
        self._report_trials()
        return fingerprints

    def _can_check(self) -> bool:
        return not is_capturing_graph()


_observer: ScriptObserver | None = None
_is_helper = False
"""Whether another process was the rank when this one first called an optimizer."""
_has_loaded_weights = False
_initialized_by_empty_step: weakref.WeakSet[Optimizer] = weakref.WeakSet()


def install() -> None:
    """Register the hooks."""
    add_update_listener(BeforeUpdate.OBSERVER, _before_step)
    add_update_listener(AfterUpdate.OBSERVER, _after_step)
    _DESTRUCTOR.replace(lambda _: _before_destruction)
    _LOAD_WEIGHTS.install(_record_load)


def check_before_save() -> None:
    """Check the weights before they are saved. If they are NaN and the job has a rule for that, the process exits."""
    if (observer := _get_observer()) is not None:
        observer.check_before_save()


def note_save() -> None:
    """Record that the script or its framework has written tensors to a file."""
    if (observer := _get_observer()) is not None:
        observer.has_saved_result = True


@guarded(Feature.STEP_COUNTING)
def resume_saves(step: int) -> None:
    """Call `ScriptObserver.resume_saves`, even before the first step of the process."""
    if observer := _get_observer() or _start_observer():
        observer.resume_saves(step)


def count_updates() -> int:
    """Return how often this rank has called an optimizer, also under an integration. `trackers.runs` calls this."""
    return _observer.update_count if _observer is not None else 0


def _get_observer() -> ScriptObserver | None:
    """Return the observer, except in a forked child of the rank."""
    return _observer if get_connection() is not None else None


@guarded(Feature.STEP_COUNTING)
def _before_step(optimizer: Optimizer) -> None:
    record_step(optimizer)
    if not _is_helper and not _is_initializing_state(optimizer) and (observer := _get_observer() or _start_observer()):
        observer.begin_update(optimizer)


@guarded(Feature.STEP_COUNTING)
def _after_step(optimizer: Optimizer) -> None:
    if (observer := _get_observer()) is not None:
        observer.end_update(optimizer)


def _before_destruction(optimizer: Optimizer, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
    # During finalization, the globals of this module may already be gone.
    if not is_finalizing() and (observer := _get_observer()) is not None:
        guarded(Feature.NAN_DETECTION)(observer.discard)(optimizer)


def _start_observer() -> ScriptObserver | None:
    global _observer, _is_helper
    if (connection := connect()) is None:
        _is_helper = True
        return None
    gpus.exit_without_gpu()
    run = env.run_from_json(os.environ[env.RUN])
    monitor = WeightMonitor(connection, is_fatal=run.fails_on_non_finite)
    step_records = StepRecords(records.get_records_directory(), records.get_rank())
    other_trials = int(os.environ.get("WORLD_SIZE", "1")) - 1 if run.independent_workers else 0
    _observer = ScriptObserver(connection, monitor, step_records, other_trials)
    threading.Thread(target=_observer.run_background_work, name="disttrain-observer", daemon=True).start()
    atexit.register(_finish)
    return _observer


def _finish() -> None:
    if (observer := _get_observer()) is not None:
        observer.finish()


def _record_load(load_state_dict: Handler, /, *args: Any, **kwargs: Any) -> Any:
    global _has_loaded_weights
    _has_loaded_weights = True
    return load_state_dict(*args, **kwargs)


def _is_initializing_state(optimizer: Optimizer) -> bool:
    """Return whether this call is an empty step that creates the state, into which a checkpoint is then loaded."""
    if optimizer.state or not (_is_called_by_checkpoint() or _is_empty_first_step(optimizer)):
        return False
    _initialized_by_empty_step.add(optimizer)
    return True


def _is_called_by_checkpoint() -> bool:
    frame: Any = sys._getframe() if "torch.distributed.checkpoint.state_dict" in sys.modules else None
    while frame is not None and frame.f_code.co_name != INIT_OPTIMIZER_STATE:
        frame = frame.f_back
    return frame is not None


def _is_empty_first_step(optimizer: Optimizer) -> bool:
    """Return whether all learning rates and gradients are zero before training. Reading them waits for the device."""
    connection, groups = get_connection(), optimizer.param_groups
    is_training = _observer is not None or (connection is not None and connection.is_taken_over)
    if is_training or is_capturing_graph() or any(group.get("lr") != 0 for group in groups):
        return False
    gradients = [weights.get_local_values(p.grad) for group in groups for p in group["params"] if p.grad is not None]
    readable = [values for values in gradients if values is not None]
    return bool(readable) and not any(values.any() for values in readable)


def read_optimizer_step(optimizer: Optimizer) -> int | None:
    """Return the step count in the optimizer's state: 0 if there is no state, and None if it has no count.

    An optimizer without state may only hold the real ones, which are then read instead.
    """
    if (step := _read_own_step(optimizer)) != 0:
        return step
    attributes = (value.values() if type(value) is dict else value for value in vars(optimizer).values())
    held = (item for each in attributes for item in (each if isinstance(each, list | tuple | ValuesView) else [each]))
    steps = [_read_own_step(item) for item in held if isinstance(item, Optimizer) and vars(item).get("state")]
    return max(filter(None, steps), default=None if None in steps else 0)


def _read_own_step(optimizer: Optimizer) -> int | None:
    states = [state for state in optimizer.state.values() if state]
    counts = [
        state["step"] for state in (*states, *optimizer.param_groups) if isinstance(state, dict) and "step" in state
    ]
    if not counts:
        return None if states else 0
    step = max(int(count) for count in counts)
    return 0 if step == 1 and optimizer in _initialized_by_empty_step else step
