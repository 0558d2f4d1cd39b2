"""Inject faults through the Kubernetes API, with the caller's own permissions.

Pod faults delete or evict a pod. Process, network and disk faults run the runtime's fault injection module in a
worker container. `DrillRunner` calls this module.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace

from disttrain.api.status import DrillResult
from disttrain.sdk import errors, paths
from disttrain.sdk.drill.state import DrillOptions, candidate_workers
from disttrain.sdk.escape import escape_control_chars
from disttrain.sdk.execute import Execution
from disttrain.sdk.job import Job, Raw, Worker
from disttrain.sdk.transport import MERGE_PATCH, Request, Transport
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
from disttrain_contract.paths import BUNDLE_PYTHON

RESPONSE_SECONDS = 30.0
"""Time allowed for the injector to start and respond in a busy container."""
COMPONENT = ("app.kubernetes.io/component", "operator")
"""The label that the Helm chart sets on operator pods."""
EVICTION_WAIT_SECONDS = 30.0
"""How long an eviction waits for the job's disruption budget, which allows none until a recovery has ended."""
PERMISSIONS = {
    Fault.KILL_RANK: "get and create on pods/exec",
    Fault.STOP_RANK: "get and create on pods/exec",
    Fault.FILL_DISK: "get and create on pods/exec, get on persistentvolumeclaims",
    Fault.PARTITION: "get and create on pods/exec",
    Fault.KILL_POD: "delete on pods",
    Fault.EVICT: "create on pods/eviction",
    Fault.KILL_OPERATOR: "list on leases.coordination.k8s.io, get and delete on pods, in the operator's namespace",
}


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """A fault that has been injected."""

    where: str
    at: float
    """The time of injection, from the monotonic clock."""
    leader: str | None = None
    """For kill-operator, the operator pod that was deleted."""
    step: int | None = None
    """The last step that the target rank had completed, as the injector reported it."""
    undo: Callable[[], None] = lambda: None
    """Reverts a fault that does not end by itself. It never raises, whatever the state of the job."""


class FaultInjector:
    """Injects faults and maintains the job's drill annotation. `clock` must be monotonic."""

    def __init__(self, transport: Transport, clock: Callable[[], float] = time.monotonic) -> None:
        self._transport = transport
        self._clock = clock
        self._marked_job: Job | None = None

    def inject(self, options: DrillOptions, job: Job, workers: Sequence[Worker], claim: Raw | None) -> InjectedFault:
        """Inject the fault that `options` describes.

        Args:
            options: The fault and its target.
            job: The current state of the job.
            workers: The job's pods.
            claim: The job's checkpoint claim. Needed only for fill-disk.

        Raises:
            NotAllowed: If the caller lacks a permission. The hint lists the required ones.
            BadInput: If the target does not exist or the fault cannot be injected.
        """
        try:
            return self._inject(options, job, candidate_workers(options, job, workers), claim)
        except errors.NotAllowed as refused:
            hint = f"a drill uses your own permissions; {options.fault} also needs: {PERMISSIONS[options.fault]}"
            raise errors.NotAllowed(str(refused), status=refused.status, hint=hint) from refused

    def clear_marker(self) -> None:
        """Remove the drill marker from the job, if one is still set. Never raises."""
        if self._marked_job is not None:
            with suppress(errors.DisttrainError):
                self._annotate(self._marked_job, None)
            self._marked_job = None

    def record(self, job: Job, result: DrillResult) -> None:
        """Replace the drill marker with the result, which the operator then copies into the status."""
        self._annotate(job, result.model_dump_json(by_alias=True, exclude_none=True))
        self._marked_job = None

    def leader(self, namespace: str) -> str:
        """Return the name of the operator pod that holds the Lease, or an empty string."""
        for lease in self._get(paths.leases(namespace)).get("items") or ():
            holder = str((lease.get("spec") or {}).get("holderIdentity") or "")
            if holder and self._is_operator(namespace, holder):
                return holder
        return ""

    def _inject(self, options: DrillOptions, job: Job, pods: Sequence[Worker], claim: Raw | None) -> InjectedFault:
        if options.fault is Fault.KILL_OPERATOR:
            return self._kill_operator(options.operator_namespace)
        if not pods:
            subject = "worker" if options.worker is None else f"worker {options.worker}"
            raise errors.BadInput(f"job {job.name} has no running {subject}")
        match options.fault:
            case Fault.KILL_POD:
                self._set_marker(options, job, pods[0])
                return self._delete(pods[0].name, job.namespace, pods[0].uid)
            case Fault.EVICT:
                self._set_marker(options, job, pods[0])
                return self._evict(pods[0], job.namespace)
            case Fault.FILL_DISK:
                return self._fill_disk(pods[0], job, options.seconds, claim)
            case Fault.PARTITION:
                self._set_marker(options, job, pods[0])
                execution, _, at = self._start_fault(pods[0], job, options.fault)
                return InjectedFault(pods[0].name, at, undo=execution.close)
            case _:
                return self._signal_rank(options, job, pods)

    def _set_marker(self, options: DrillOptions, job: Job, worker: Worker) -> None:
        """Annotate the job with a drill marker. The drill proceeds without it if the caller may not patch the job."""
        with suppress(errors.NotAllowed):
            self._annotate(job, DrillMarker(options.fault, job.status.incarnation or 0, worker.name).encode())
            self._marked_job = job

    def _annotate(self, job: Job, value: str | None) -> None:
        body = {"metadata": {"annotations": {labels.DRILL: value}}}
        path = paths.job(job.namespace, job.name)
        self._transport.send(Request(method="PATCH", path=path, body=body, content_type=MERGE_PATCH))

    def _delete(self, pod: str, namespace: str, uid: str, leader: str | None = None) -> InjectedFault:
        """Delete the pod with this UID, without a grace period."""
        body = {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}}
        self._transport.send(Request(method="DELETE", path=paths.core(namespace, "pods", pod), body=body))
        return InjectedFault(pod, self._clock(), leader)

    def _evict(self, worker: Worker, namespace: str) -> InjectedFault:
        body = {
            "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": worker.name, "namespace": namespace},
            "deleteOptions": {"preconditions": {"uid": worker.uid}},
        }  # fmt: skip
        deadline = self._clock() + EVICTION_WAIT_SECONDS
        while True:
            try:
                self._transport.send(Request(method="POST", path=paths.eviction(namespace, worker.name), body=body))
                return InjectedFault(worker.name, self._clock())
            except errors.Busy as error:
                if "disruption budget" not in str(error) or self._clock() > deadline:
                    raise
            time.sleep(0.5)

    def _kill_operator(self, namespace: str) -> InjectedFault:
        holder = self.leader(namespace)
        if not holder:
            raise errors.BadInput(
                f"no operator holds a Lease in namespace {namespace}", hint="set --operator-namespace"
            )
        uid = str(self._get(paths.core(namespace, "pods", holder))["metadata"]["uid"])
        return self._delete(holder, namespace, uid, leader=holder)

    def _signal_rank(self, options: DrillOptions, job: Job, pods: Sequence[Worker]) -> InjectedFault:
        """Signal the target rank, trying each candidate pod until one hosts it."""
        rank = () if options.rank is None else ("--rank", str(options.rank))
        when = ("--at-step", str(options.at_step)) if options.at_step else ()
        hint = ""
        for worker in pods:
            self._set_marker(options, job, worker)
            with closing(self._execute(worker, job, options.fault, *rank, *when)) as execution:
                line = execution.line(RESPONSE_SECONDS + (AT_STEP_SECONDS if when else 0))
                at = self._clock()
                if line is None:
                    hint = _describe_missing_rank(execution, worker)
                    continue
                with suppress(errors.Unreachable, errors.TimedOut):  # The pod may exit with its rank.
                    _check_exit_code(execution, worker)
            target, _, step = escape_control_chars(line).partition(STEP_SEPARATOR)
            injected = InjectedFault(f"{target} in {worker.name}", at, step=int(step) if step else None)
            if options.fault is Fault.STOP_RANK:
                return replace(injected, undo=self._make_continue_callback(worker, job, target.removeprefix("rank ")))
            return injected
        subject = "a rank" if options.rank is None else f"rank {options.rank}"
        raise errors.BadInput(f"{subject} of job {job.name} was not found in any running worker", hint=hint)

    def _make_continue_callback(self, worker: Worker, job: Job, rank: str) -> Callable[[], None]:
        def undo() -> None:
            args = (CONTINUE_RANK, "--rank", rank)
            with suppress(errors.DisttrainError), closing(self._execute(worker, job, *args)) as execution:
                execution.end(RESPONSE_SECONDS)  # An error means that the pod or the rank is gone.

        return undo

    def _fill_disk(self, worker: Worker, job: Job, seconds: float, claim: Raw | None) -> InjectedFault:
        size = ("--claim-bytes", str(claim_bytes(claim)))
        execution, line, at = self._start_fault(worker, job, Fault.FILL_DISK, *size, "--seconds", str(seconds))
        return InjectedFault(f"{line.partition(',')[0]} from {worker.name}", at, undo=execution.close)

    def _start_fault(self, worker: Worker, job: Job, *args: str) -> tuple[Execution, str, float]:
        """Start a long-running fault. Return its execution, its first output line and the time of that line."""
        execution = self._execute(worker, job, *args)
        line = execution.line(RESPONSE_SECONDS)
        at = self._clock()
        if line is None:
            raise _injection_error(worker, execution.end(RESPONSE_SECONDS).stderr)
        return execution, line, at

    def _execute(self, worker: Worker, job: Job, *args: str) -> Execution:
        command = (str(BUNDLE_PYTHON), "-m", MODULE, *args)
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
    """Return the capacity of a checkpoint claim in bytes."""
    from kubernetes.utils.quantity import parse_quantity

    if claim is None:
        raise errors.BadInput("the job's checkpoint claim does not exist, so there is no disk to fill")
    capacity = ((claim.get("status") or {}).get("capacity") or {}).get("storage")
    requested = claim["spec"]["resources"]["requests"]["storage"]
    return int(parse_quantity(capacity or requested))  # type: ignore[no-untyped-call]


def _describe_missing_rank(execution: Execution, worker: Worker) -> str:
    """Return the injector's message if the rank is in another pod. Raise BadInput for any other error."""
    result = execution.end(RESPONSE_SECONDS)
    if result.code == DrillExitCode.NOT_HERE:
        return f"{worker.name}: {result.stderr}"
    raise _injection_error(worker, result.stderr)


def _check_exit_code(execution: Execution, worker: Worker) -> None:
    result = execution.end(RESPONSE_SECONDS)
    if result.code != DrillExitCode.DONE:
        raise _injection_error(worker, result.stderr)


def _injection_error(worker: Worker, stderr: str) -> errors.BadInput:
    message = stderr.rsplit("\n", 1)[-1]
    too_old = "unrecognized arguments" in message
    hint = (
        "the pod's runtime is too old for this drill; upgrade the operator and start the job again" if too_old else ""
    )
    return errors.BadInput(
        f"the fault could not be injected in pod {worker.name}: {message or 'no reason given'}", hint=hint
    )
