"""Faults, made through the Kubernetes API with the caller's own rights: pods deleted or evicted, processes hit by the
module of the trainer's image that knows them."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace

from disttrain.api.status import DrillResult
from disttrain.sdk import errors, paths
from disttrain.sdk.drill.state import DrillOptions, candidates
from disttrain.sdk.execute import Execution
from disttrain.sdk.job import Job, Raw, Worker
from disttrain.sdk.transport import MERGE_PATCH, Request, Transport
from disttrain.sdk.visible import visible
from disttrain_contract import labels, names
from disttrain_contract.drill import (
    AT_STEP_SECONDS,
    CONTINUE_RANK,
    MODULE,
    STEP_SEPARATOR,
    DrillExitCode,
    DrillMarker,
    Fault,
)

ANSWER_SECONDS = 30.0
"""For a small Python program to start in a container that is busy."""
COMPONENT = ("app.kubernetes.io/component", "operator")
"""The label by which the chart marks the operator's pods."""
RIGHTS = {
    Fault.KILL_RANK: "get and create on pods/exec",
    Fault.STOP_RANK: "get and create on pods/exec",
    Fault.FILL_DISK: "get and create on pods/exec, get on persistentvolumeclaims",
    Fault.PARTITION: "get and create on pods/exec",
    Fault.KILL_POD: "delete on pods",
    Fault.EVICT: "create on pods/eviction",
    Fault.KILL_OPERATOR: "list on leases.coordination.k8s.io, get and delete on pods, where the operator lives",
}


@dataclass(frozen=True, slots=True)
class Made:
    """A fault that was made."""

    where: str
    at: float
    """When, by the monotonic clock."""
    leader: str | None = None
    """The operator that was killed."""
    step: int | None = None
    """The last one that the rank had finished, as it says itself."""
    undo: Callable[[], None] = lambda: None
    """Take back what does not pass by itself. Never raises, may be called whatever became of the job."""


class Faults:
    """Makes them. `clock` only goes forward."""

    def __init__(self, transport: Transport, clock: Callable[[], float] = time.monotonic) -> None:
        self._transport = transport
        self._clock = clock
        self._announced: Job | None = None

    def make(self, order: DrillOptions, job: Job, workers: Sequence[Worker], claim: Raw | None) -> Made:
        """Raises `NotAllowed` with the right that is missing, `BadInput` when there is nothing to hit."""
        try:
            return self._make(order, job, candidates(order, job, workers), claim)
        except errors.NotAllowed as refused:
            hint = f"a drill acts with your own rights; {order.fault} also needs: {RIGHTS[order.fault]}"
            raise errors.NotAllowed(str(refused), status=refused.status, hint=hint) from refused

    def withdraw(self) -> None:
        """Take the announcement of a drill that is over, or was not made, off its job. Never raises."""
        if self._announced is not None:
            with suppress(errors.DisttrainError):
                self._annotate(self._announced, None)
            self._announced = None

    def record(self, job: Job, result: DrillResult) -> None:
        """Write on the job, in place of the announcement, what was measured: from there the operator takes it into the status."""
        self._annotate(job, result.model_dump_json(by_alias=True, exclude_none=True))
        self._announced = None

    def leader(self, namespace: str) -> str:
        """The pod that leads as operator; empty: none."""
        for lease in self._get(paths.leases(namespace)).get("items") or ():
            holder = str((lease.get("spec") or {}).get("holderIdentity") or "")
            if holder and self._is_operator(namespace, holder):
                return holder
        return ""

    def _make(self, order: DrillOptions, job: Job, found: Sequence[Worker], claim: Raw | None) -> Made:
        if order.fault is Fault.KILL_OPERATOR:
            return self._kill_operator(order.operator_namespace)
        if not found:
            which = "no worker" if order.worker is None else f"no worker {order.worker}"
            raise errors.BadInput(f"{which} of job {job.name} runs now")
        match order.fault:
            case Fault.KILL_POD:
                self._announce(order, job, found[0])
                return self._delete(found[0].name, job.namespace, found[0].uid)
            case Fault.EVICT:
                self._announce(order, job, found[0])
                return self._evict(found[0], job.namespace)
            case Fault.FILL_DISK:
                return self._fill(found[0], job, order.seconds, claim)
            case Fault.PARTITION:
                self._announce(order, job, found[0])
                running, _, at = self._begin(found[0], job, order.fault)
                return Made(found[0].name, at, undo=running.close)
            case _:
                return self._hit(order, job, found)

    def _announce(self, order: DrillOptions, job: Job, worker: Worker) -> None:
        """Write on the job what is about to hit it. Who may not may drill it all the same."""
        with suppress(errors.NotAllowed):
            self._annotate(job, DrillMarker(order.fault, job.status.incarnation or 0, worker.name).encode())
            self._announced = job

    def _annotate(self, job: Job, value: str | None) -> None:
        body = {"metadata": {"annotations": {labels.DRILL: value}}}
        path = paths.job(job.namespace, job.name)
        self._transport.send(Request(method="PATCH", path=path, body=body, content_type=MERGE_PATCH))

    def _delete(self, pod: str, namespace: str, uid: str, leader: str | None = None) -> Made:
        """At once, and only this very pod."""
        body = {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}}
        self._transport.send(Request(method="DELETE", path=paths.core(namespace, "pods", pod), body=body))
        return Made(pod, self._clock(), leader)

    def _evict(self, worker: Worker, namespace: str) -> Made:
        body = {
            "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": worker.name, "namespace": namespace},
            "deleteOptions": {"preconditions": {"uid": worker.uid}},
        }  # fmt: skip
        self._transport.send(Request(method="POST", path=paths.eviction(namespace, worker.name), body=body))
        return Made(worker.name, self._clock())

    def _kill_operator(self, namespace: str) -> Made:
        holder = self.leader(namespace)
        if not holder:
            raise errors.BadInput(
                f"no operator leads in namespace {namespace}", hint="where does it live? --operator-namespace"
            )
        uid = str(self._get(paths.core(namespace, "pods", holder))["metadata"]["uid"])
        return self._delete(holder, namespace, uid, leader=holder)

    def _hit(self, order: DrillOptions, job: Job, found: Sequence[Worker]) -> Made:
        """In the first pod that has the rank."""
        rank = () if order.rank is None else ("--rank", str(order.rank))
        when = ("--at-step", str(order.at_step)) if order.at_step else ()
        here = ""
        for worker in found:
            self._announce(order, job, worker)
            with closing(self._execute(worker, job, order.fault, *rank, *when)) as running:
                line, at = running.line(ANSWER_SECONDS + (AT_STEP_SECONDS if when else 0)), self._clock()
                if line is None:
                    here = _why_not(running, worker)
                    continue
                with suppress(errors.Unreachable, errors.TimedOut):  # the pod may go down with its rank
                    _require_done(running, worker)
            who, _, step = visible(line).partition(STEP_SEPARATOR)
            made = Made(f"{who} in {worker.name}", at, step=int(step) if step else None)
            if order.fault is Fault.STOP_RANK:
                return replace(made, undo=self._continuing(worker, job, who.removeprefix("rank ")))
            return made
        which = "no rank" if order.rank is None else f"rank {order.rank}"
        raise errors.BadInput(f"{which} of job {job.name} was found in no worker that runs", hint=here)

    def _continuing(self, worker: Worker, job: Job, rank: str) -> Callable[[], None]:
        def undo() -> None:
            words = (CONTINUE_RANK, "--rank", rank)
            with suppress(errors.DisttrainError), closing(self._execute(worker, job, *words)) as running:
                running.end(ANSWER_SECONDS)  # an error: the pod, or the rank, is gone

        return undo

    def _fill(self, worker: Worker, job: Job, seconds: float, claim: Raw | None) -> Made:
        size = ("--claim-bytes", str(claim_bytes(claim)))
        running, line, at = self._begin(worker, job, Fault.FILL_DISK, *size, "--seconds", str(seconds))
        return Made(f"{line.partition(',')[0]} from {worker.name}", at, undo=running.close)

    def _begin(self, worker: Worker, job: Job, *words: str) -> tuple[Execution, str, float]:
        """A fault that lasts: what makes it, what it says of it, and when it said so."""
        running = self._execute(worker, job, *words)
        line, at = running.line(ANSWER_SECONDS), self._clock()
        if line is None:
            raise _impossible(worker, running.end(ANSWER_SECONDS).stderr)
        return running, line, at

    def _execute(self, worker: Worker, job: Job, *words: str) -> Execution:
        command = ("python", "-m", MODULE, *words)
        return self._transport.execute(paths.execute(job.namespace, worker.name), command, names.CONTAINER)

    def _is_operator(self, namespace: str, pod: str) -> bool:
        try:
            labels = self._get(paths.core(namespace, "pods", pod))["metadata"].get("labels") or {}
        except errors.NotFound:
            return False
        return bool(labels.get(COMPONENT[0]) == COMPONENT[1])

    def _get(self, path: str) -> Raw:
        body = self._transport.send(Request(method="GET", path=path)).body
        return body if isinstance(body, dict) else {}


def claim_bytes(claim: Raw | None) -> int:
    """How much a checkpoint claim holds."""
    from kubernetes.utils.quantity import parse_quantity

    if claim is None:
        raise errors.BadInput("the job's checkpoint claim is not there: there is no disk to fill")
    capacity = ((claim.get("status") or {}).get("capacity") or {}).get("storage")
    asked = claim["spec"]["resources"]["requests"]["storage"]
    return int(parse_quantity(capacity or asked))  # type: ignore[no-untyped-call]


def _why_not(running: Execution, worker: Worker) -> str:
    """The rank is elsewhere; anything else is raised."""
    ended = running.end(ANSWER_SECONDS)
    if ended.code == DrillExitCode.NOT_HERE:
        return f"{worker.name}: {ended.stderr}"
    raise _impossible(worker, ended.stderr)


def _require_done(running: Execution, worker: Worker) -> None:
    ended = running.end(ANSWER_SECONDS)
    if ended.code != DrillExitCode.DONE:
        raise _impossible(worker, ended.stderr)


def _impossible(worker: Worker, stderr: str) -> errors.BadInput:
    said = stderr.rsplit("\n", 1)[-1]
    too_old = "No module" in said or "unrecognized arguments" in said
    older = "the job's image is older than fire drills: build it from this version" if too_old else ""
    return errors.BadInput(f"the fault could not be made in pod {worker.name}: {said or 'no word why'}", hint=older)
