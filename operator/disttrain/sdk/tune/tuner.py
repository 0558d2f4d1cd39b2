"""The tuner: trials as they should be, jobs as they are, one pass after the other.

Every pass looks at everything, so it does not matter when the last tuner died: a trial without its job gets it, a job
whose trial has been given up goes away, and what ended meanwhile is counted.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping

from disttrain.sdk import errors
from disttrain.sdk.client import Client
from disttrain.sdk.job import Job
from disttrain.sdk.tune.search import STUDY, STUDY_ID, TRIAL, Search
from disttrain.sdk.tune.trials import Standing, Trials

POLL_SECONDS = 2.0
"""Progress in a job's status is written every five seconds at most."""
LONGEST_WAIT = 60.0
"""Seconds between attempts while the API server cannot answer: they double up to here."""


_ON_ITS_WAY = ("WaitingForWorkers", "Shrunk")
"""Why workers of a job that starts may be missing."""


class Tuner:
    """One life of it."""

    def __init__(
        self, client: Client, search: Search, trials: Trials, sleep: Callable[[float], object] = time.sleep
    ) -> None:
        own = (search.job.get("metadata") or {}).get("namespace")
        if own is not None and own != client.namespace:
            raise errors.BadInput(
                f"the job is for namespace {own}, and trials would be looked for in {client.namespace}",
                hint="leave one of them out",
            )
        self._client, self._search, self._trials, self._sleep = client, search, trials, sleep
        self._told: set[tuple[int, str]] = set()
        """Trials that do not start, and why, as far as it was said."""

    def run(self, poll: float = POLL_SECONDS) -> Iterator[str]:
        """To the end of the search; gives a sentence for everything that happens."""
        wait = poll
        while True:
            try:
                yield from self.look()
            except (errors.Unreachable, errors.Busy) as error:
                wait = min(2 * wait, LONGEST_WAIT)
                hint = f" ({error.hint})" if error.hint else ""
                yield f"{error}{hint}; trying again in {wait:.0f} s"
            else:
                if self.done:
                    return
                wait = poll
            self._sleep(wait)

    @property
    def done(self) -> bool:
        """All trials have ended."""
        standings = self._trials.all()
        return len(standings) >= self._search.trials and not any(t.running for t in standings)

    def look(self) -> Iterator[str]:
        """One pass."""
        jobs = self._jobs()
        self._require_same_place(jobs)
        for trial in self._trials.all():
            job = jobs.get(trial.number)
            if trial.running:
                yield from self._tend(trial, job)
            elif trial.state == "pruned" and job is not None and not job.deleting:
                self._client.delete(job.name)
        standings = self._trials.all()
        free = self._search.parallel - sum(t.running for t in standings)
        for _ in range(min(free, self._search.trials - len(standings))):
            yield self._start(self._trials.ask())

    def _tend(self, trial: Standing, job: Job | None) -> Iterator[str]:
        name = self._search.job_name(trial.number)
        if job is None and not trial.submitted and trial.parameters.keys() < self._search.parameters.keys():
            yield self._failed(trial, "the tuner ended while its parameters were chosen")
        elif job is None and not trial.submitted:
            yield self._start(trial)
        elif job is None:
            yield self._failed(trial, f"job {name} was deleted")
        elif job.succeeded:  # also when somebody deletes it: its result is still there
            yield self._ended(trial, job)
        elif job.failed:
            condition = job.condition("Failed")
            yield self._failed(trial, condition.message if condition is not None else "the job failed")
        elif job.deleting:
            yield self._failed(trial, f"job {name} was deleted")
        else:
            yield from self._watched(trial, job)

    def _start(self, trial: Standing) -> str:
        """Also for a trial whose tuner died before its job was there."""
        name = self._search.job_name(trial.number)
        self._require_ours(name)
        self._client.submit(self._search.manifest(trial.number, trial.parameters, self._trials.id))
        self._trials.submitted(trial.number)
        return f"trial {trial.number}: {_parameters(trial)}, job {name}"

    def _watched(self, trial: Standing, job: Job) -> Iterator[str]:
        at, ready = job.status.progress, job.condition("WorkersReady")
        if (admitted := job.condition("Admitted")) is not None and admitted.status == "False":
            ready = admitted
        waits = at is None and ready is not None and ready.status == "False" and ready.reason not in _ON_ITS_WAY
        if waits and ready is not None and (trial.number, ready.reason) not in self._told:
            self._told.add((trial.number, ready.reason))
            yield f"trial {trial.number} has not started: {ready.message}"
        value = (at.metrics or {}).get(self._search.metric) if at is not None else None
        if at is None or value is None or not self._trials.saw(trial.number, at.step, value):
            return
        self._trials.prune(trial.number)
        self._client.delete(job.name)  # should this be lost, the next pass does it
        yield f"trial {trial.number}: given up at step {at.step}, {self._search.metric} {value:.6g}"

    def _ended(self, trial: Standing, job: Job) -> str:
        value = final(job, self._search.metric)
        if value is None:
            return self._failed(trial, f"job {job.name} has no metric {self._search.metric} in its status")
        self._trials.complete(trial.number, value)
        best = self._trials.best()
        note = ", the best so far" if best is not None and best.number == trial.number else ""
        return f"trial {trial.number}: {self._search.metric} {value:.6g}{note}"

    def _failed(self, trial: Standing, reason: str) -> str:
        self._trials.fail(trial.number, reason)
        return f"trial {trial.number}: failed: {reason}"

    def _jobs(self) -> Mapping[int, Job]:
        """Of this search, by trial."""
        found: dict[int, Job] = {}
        for job in self._client.list():
            labels = job.raw["metadata"].get("labels") or {}
            number = str(labels.get(TRIAL, ""))
            ours = labels.get(STUDY) == self._search.name and number.isdigit() and self._is_ours(job)
            if ours and job.name == self._search.job_name(int(number)):  # and no copy of it, which has its labels, too
                found[int(number)] = job
        return found

    def _require_same_place(self, jobs: Mapping[int, Job]) -> None:
        """Elsewhere all its jobs look as if they were deleted. An API server may have got another address: then they are there."""
        going = [t.number for t in self._trials.all() if t.running and t.submitted]
        here, before = self._client.place, self._trials.place
        if before not in (None, here) and going and not any(number in jobs for number in going):
            raise errors.BadInput(
                f"{len(going)} trials of this search run in {before}, and this is {here}",
                hint="go on there (-n, --context, --kubeconfig), or give --study another file",
            )
        self._trials.found(here)

    def _is_ours(self, job: Job) -> bool:
        return (job.raw["metadata"].get("annotations") or {}).get(STUDY_ID) == self._trials.id

    def _require_ours(self, name: str) -> None:
        """Submitting changes a job that is there already; that must be none of somebody else's."""
        try:
            job = self._client.get(name)
        except errors.NotFound:
            return
        if not self._is_ours(job):
            raise errors.BadInput(
                f"job {name} is there already and belongs to no trial of this search",
                hint="give the search another name, or name the study file it belongs to with --study, or delete the job",
            )


def final(job: Job, metric: str) -> float | None:
    """What a job has reached: its best evaluation if its own measure is the same one (that checkpoint is kept), else its last."""
    at = job.status.progress
    if at is None:
        return None
    if at.best is not None and at.best.metric == metric:
        return at.best.value
    return (at.metrics or {}).get(metric)


def _parameters(trial: Standing) -> str:
    return " ".join(f"{name}={_short(value)}" for name, value in trial.parameters.items())


def _short(value: object) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)
