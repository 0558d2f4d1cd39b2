"""The tuner's control loop, which reconciles the trials of a search with the jobs in the cluster.

Each pass examines all trials, so the tuner can be stopped and restarted at any point. A trial without a job is
submitted, the job of a pruned trial is deleted, and results that arrived in the meantime are recorded.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from disttrain.sdk import errors
from disttrain.sdk.job import Job
from disttrain.sdk.tune.search import STUDY, STUDY_ID, TRIAL, Search
from disttrain.sdk.tune.trials import TrialRecord, Trials
from disttrain_contract.history import LOSS

POLL_SECONDS = 2.0
"""The polling interval. Progress in a job's status changes at most every five seconds."""
MAX_BACKOFF_SECONDS = 60.0
"""Upper limit of the exponential backoff while the API server is unavailable."""


_STARTUP_REASONS = ("WaitingForWorkers", "PartialGroup")
"""Reasons for WorkersReady=False that are normal while a job starts."""


class TrialClient(Protocol):
    """The part of `Client` that runs the jobs of a search."""

    @property
    def namespace(self) -> str: ...
    @property
    def location(self) -> str: ...
    def submit(self, job: Mapping[str, Any], /) -> object: ...
    def get_job(self, name: str, /) -> Job: ...
    def list_jobs(self) -> Sequence[Job]: ...
    def delete_job(self, name: str, /) -> object: ...


class Tuner:
    """Runs a search by submitting, monitoring and pruning its trials.

    Args:
        client: The client in whose namespace the jobs run.
        search: The search, from `read`.
        trials: The study that records the results.
        sleep: Waits for a number of seconds between polls.

    Raises:
        BadInput: If the search's job is for another namespace than the client's, or has outputs.
    """

    def __init__(
        self, client: TrialClient, search: Search, trials: Trials, sleep: Callable[[float], object] = time.sleep
    ) -> None:
        namespace = (search.job.get("metadata") or {}).get("namespace")
        if namespace is not None and namespace != client.namespace:
            raise errors.BadInput(
                f"the job is for namespace {namespace}, but the tuner uses namespace {client.namespace}",
                hint="specify the namespace only once",
            )
        if (search.job.get("spec") or {}).get("outputs"):
            raise errors.BadInput(
                "all trials would upload spec.outputs to the same place",
                hint="remove it, and get the best trial's model with disttrain export or disttrain cp",
            )
        self._client = client
        self._search = search
        self._trials = trials
        self._sleep = sleep
        self._reported_problems: set[tuple[int, str]] = set()
        """The (trial number, reason) pairs of the startup problems that were already reported."""

    def run(self, poll: float = POLL_SECONDS) -> Iterator[str]:
        """Run the search to completion, yielding a message for each event. `poll` is in seconds."""
        wait = poll
        while True:
            try:
                yield from self.reconcile()
            except (errors.Unreachable, errors.Busy) as error:
                wait = min(2 * wait, MAX_BACKOFF_SECONDS)
                hint = f" ({error.hint})" if error.hint else ""
                yield f"{error}{hint}; trying again in {wait:.0f} s"
            else:
                if self.done:
                    return
                wait = poll
            self._sleep(wait)

    @property
    def done(self) -> bool:
        """Whether all trials have finished."""
        records = self._trials.all()
        return len(records) >= self._search.trials and not any(t.running for t in records)

    def reconcile(self) -> Iterator[str]:
        """Run one pass, yielding a message for each event."""
        jobs = self._list_jobs()
        self._check_same_location(jobs)
        for trial in self._trials.all():
            job = jobs.get(trial.number)
            if trial.running:
                yield from self._reconcile_trial(trial, job)
            elif trial.state == "pruned" and job is not None and not job.deleting:
                self._client.delete_job(job.name)
        records = self._trials.all()
        free = self._search.parallel - sum(t.running for t in records)
        for _ in range(min(free, self._search.trials - len(records))):
            yield self._start(self._trials.ask())

    def _reconcile_trial(self, trial: TrialRecord, job: Job | None) -> Iterator[str]:
        name = self._search.job_name(trial.number)
        if job is None and not trial.submitted and trial.parameters.keys() < self._search.parameters.keys():
            yield self._fail(trial, "the tuner stopped while sampling its parameters")
        elif job is None and not trial.submitted:
            yield self._start(trial)
        elif job is None:
            yield self._fail(trial, f"job {name} was deleted")
        elif job.succeeded:  # The result is valid even if the job is being deleted.
            yield self._complete(trial, job)
        elif job.failed:
            condition = job.condition("Failed")
            yield self._fail(trial, condition.message if condition is not None else "the job failed")
        elif job.deleting:
            yield self._fail(trial, f"job {name} was deleted")
        else:
            yield from self._monitor(trial, job)

    def _start(self, trial: TrialRecord) -> str:
        """Submit the job of a new trial, or of one that an earlier tuner created but did not submit."""
        name = self._search.job_name(trial.number)
        self._check_name_available(name)
        self._client.submit(self._search.manifest(trial.number, trial.parameters, self._trials.id))
        self._trials.mark_submitted(trial.number)
        return f"trial {trial.number}: {_format_parameters(self._search, trial)}, job {name}"

    def _monitor(self, trial: TrialRecord, job: Job) -> Iterator[str]:
        progress = job.status.progress
        ready = job.condition("WorkersReady")
        if (admitted := job.condition("Admitted")) is not None and admitted.status == "False":
            ready = admitted
        is_blocked = (
            progress is None and ready is not None and ready.status == "False" and ready.reason not in _STARTUP_REASONS
        )
        if is_blocked and ready is not None and (trial.number, ready.reason) not in self._reported_problems:
            self._reported_problems.add((trial.number, ready.reason))
            yield f"trial {trial.number} has not started: {ready.message}"
        value = (progress.metrics or {}).get(self._search.metric) if progress is not None else None
        if progress is None or value is None or not self._trials.report_metric(trial.number, progress.step, value):
            return
        self._trials.prune(trial.number)
        self._client.delete_job(job.name)  # If this fails, the next pass deletes the job.
        yield f"trial {trial.number}: pruned at step {progress.step}, {self._search.metric} {value:.6g}"

    def _complete(self, trial: TrialRecord, job: Job) -> str:
        value = final_value(job, self._search.metric)
        if value is None:
            reason = f"job {job.name} has no metric {self._search.metric} in its status"
            if names := ", ".join(_list_metrics(job)):
                reason += f", only {names}"
            return self._fail(trial, reason)
        self._trials.complete(trial.number, value)
        best = self._trials.best()
        note = ", the best so far" if best is not None and best.number == trial.number else ""
        return f"trial {trial.number}: {self._search.metric} {value:.6g}{note}"

    def _fail(self, trial: TrialRecord, reason: str) -> str:
        self._trials.fail(trial.number, reason)
        return f"trial {trial.number}: failed: {reason}"

    def _list_jobs(self) -> Mapping[int, Job]:
        """Return the jobs of this search by trial number."""
        jobs: dict[int, Job] = {}
        for job in self._client.list_jobs():
            labels = job.raw["metadata"].get("labels") or {}
            number = str(labels.get(TRIAL, ""))
            is_trial = labels.get(STUDY) == self._search.name and number.isdigit() and self._belongs_to_search(job)
            if is_trial and job.name == self._search.job_name(
                int(number)
            ):  # A copy of a trial's job has the same labels.
                jobs[int(number)] = job
        return jobs

    def _check_same_location(self, jobs: Mapping[int, Job]) -> None:
        """Refuse to continue in another namespace or cluster, where all running jobs would appear deleted.

        A changed location is accepted if the jobs are found there, because an API server's address can change.
        """
        running = [t.number for t in self._trials.all() if t.running and t.submitted]
        here = self._client.location
        before = self._trials.location
        if before not in (None, here) and running and not any(number in jobs for number in running):
            raise errors.BadInput(
                f"this search has running trials in {before}, but the tuner is using {here}",
                hint="continue there (-n, --context, --kubeconfig, --local), or choose another file with --study",
            )
        self._trials.set_location(here)

    def _belongs_to_search(self, job: Job) -> bool:
        return (job.raw["metadata"].get("annotations") or {}).get(STUDY_ID) == self._trials.id

    def _check_name_available(self, name: str) -> None:
        """Refuse to submit if an unrelated job has this name, because submitting would modify it."""
        try:
            job = self._client.get_job(name)
        except errors.NotFound:
            return
        if not self._belongs_to_search(job):
            raise errors.BadInput(
                f"job {name} already exists and is not a trial of this search",
                hint="rename the search, pass the job's study file with --study, or delete the job",
            )


def final_value(job: Job, metric: str) -> float | None:
    """Return a job's best value of `metric` if the job tracks the best of that metric, and otherwise its last."""
    progress = job.status.progress
    if progress is None:
        return None
    if progress.best is not None and progress.best.metric == metric:
        return progress.best.value
    return _list_metrics(job).get(metric)


def _list_metrics(job: Job) -> dict[str, float]:
    """Return the metrics in a job's status, and its training loss, which may be all that a script reports."""
    if (progress := job.status.progress) is None:
        return {}
    metrics = dict(progress.metrics or {})
    if progress.loss is not None:
        metrics.setdefault(LOSS, progress.loss)
    return metrics


def _format_parameters(search: Search, trial: TrialRecord) -> str:
    return " ".join(f"{name}={search.describe_value(name, value)}" for name, value in trial.parameters.items())
