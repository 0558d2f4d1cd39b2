"""Run a drill: wait until the job is ready, inject the fault, watch the recovery and record the result."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing

from disttrain.api.status import DrillResult
from disttrain.sdk import errors
from disttrain.sdk.cluster import ClusterClient
from disttrain.sdk.drill.faults import FaultInjector, InjectedFault
from disttrain.sdk.drill.state import DrillOptions, DrillState, JobObservation, find_obstacle, is_ready
from disttrain.sdk.job import Job
from disttrain.sdk.updates import JobDeleted, JobUpdated, Update
from disttrain_contract.drill import Fault

TICK = 0.25
"""Polling interval in seconds. It limits the precision of the timeout and of detecting a new Lease holder."""


class DrillRunner:
    """Runs one drill, with its repetitions, on one job. `on_progress` receives progress messages for the user."""

    def __init__(self, client: ClusterClient, options: DrillOptions, on_progress: Callable[[str], None]) -> None:
        self._client = client
        self._faults = FaultInjector(client.transport)
        self._options = options
        self._on_progress = on_progress
        self._job: Job | None = None
        """The most recently observed state of the job."""

    def run(self, name: str) -> Iterator[DrillResult]:
        """Yield one result per repetition, stopping after the first from which the job does not recover."""
        previous_step = -1
        with closing(self._client.watch(name, tick=TICK)) as updates:
            for _ in range(self._options.repeat):
                self._wait_until_ready(updates, previous_step)
                result, previous_step = self._run_once(updates, name)
                yield result
                if not result.recovered:
                    return

    def _wait_until_ready(self, updates: Generator[Update], previous_step: int) -> None:
        options = self._options
        reported = False
        for update in updates:
            job = self._track_job(update)
            if problem := find_obstacle(options, job):
                raise errors.BadInput(problem)
            if is_ready(options, job, previous_step):
                return
            if not reported:
                self._on_progress(
                    f"waiting until the job is running and has completed step {max(options.at_step, previous_step + 1)}"
                )
                reported = True

    def _run_once(self, updates: Generator[Update], name: str) -> tuple[DrillResult, int]:
        options = self._options
        client = self._client
        job = client.get_job(name)
        claim = client.claim(job) if options.fault is Fault.FILL_DISK else None
        try:
            injected = self._faults.inject(options, job, client.workers(job), claim)
        except BaseException:
            self._faults.clear_marker()
            raise
        try:
            self._on_progress(
                f"{options.fault}: {injected.where} at step {injected.step or JobObservation(job, 0.0).step}"
            )
            try:
                result, step = self._watch(
                    updates, DrillState(options.fault, JobObservation(job, injected.at, injected.leader)), injected
                )
            finally:
                injected.undo()
            self._record(job, result)
            return result, step
        finally:
            self._faults.clear_marker()

    def _record(self, job: Job, result: DrillResult) -> None:
        """Store the result on the job. A failure to do so must not lose the measurement."""
        try:
            self._faults.record(job, result)
        except errors.DisttrainError as problem:
            self._on_progress(f"the result could not be recorded in the job's status: {problem}")

    def _watch(self, updates: Generator[Update], state: DrillState, injected: InjectedFault) -> tuple[DrillResult, int]:
        last = state.before
        for update in updates:
            last = JobObservation(self._track_job(update), time.monotonic(), self._poll_leader(state))
            state = state.after(last)
            if state.recovered is not None or last.job.finished or last.at - injected.at > self._options.timeout:
                break
        result = state.result(injected.where, last)
        return result if injected.step is None else result.model_copy(update={"step": injected.step}), last.step

    def _poll_leader(self, state: DrillState) -> str | None:
        """Return the current Lease holder while a kill-operator drill waits for a new one, and otherwise None."""
        if state.fault is not Fault.KILL_OPERATOR or state.detected is not None:
            return None
        try:
            return self._faults.leader(self._options.operator_namespace)
        except errors.Unreachable:
            return None

    def _track_job(self, update: Update) -> Job:
        if isinstance(update, JobDeleted):
            raise errors.NotFound(f"job {update.job.name!r} was deleted during the drill", status=404)
        if isinstance(update, JobUpdated):
            self._job = update.job
        assert self._job is not None, "a watch begins with the job"
        return self._job
