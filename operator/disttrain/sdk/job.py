"""Read-only views of a job, its worker pods and its events, as returned by the API server.

The views wrap the raw JSON and ignore unknown fields, so that an older CLI can read the jobs of a newer operator.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from typing import Any

from disttrain.sdk.bucket import get_bucket
from disttrain.sdk.escape import escape_control_chars, escape_strings
from disttrain_api.status import Condition, DistTrainJobStatus, JobWarning
from disttrain_contract import labels, names
from disttrain_contract.launch_line import count_line_processes
from disttrain_contract.messages import RecoveryMode
from disttrain_operator.manifests.meta import parse_time
from disttrain_operator.manifests.template import parse_template

Raw = Mapping[str, Any]
GPU_SUFFIX = "/gpu"


@dataclass(frozen=True)
class Job:
    """A DistTrainJob at one point in time.

    Attributes:
        raw: The object as the API server has returned it.
    """

    raw: Raw

    @property
    def name(self) -> str:
        return str(self.raw["metadata"]["name"])

    @property
    def namespace(self) -> str:
        return str(self.raw["metadata"].get("namespace", ""))

    @property
    def uid(self) -> str:
        return str(self.raw["metadata"].get("uid", ""))

    @cached_property
    def spec(self) -> Raw:
        """The spec as raw JSON. Once the operator has copied the job's runtime, the template includes it."""
        spec: Raw = self.raw.get("spec") or {}
        if copy := (self.raw.get("status") or {}).get("runtime"):
            from disttrain_operator.manifests.runtime import apply_runtime, from_wire

            if (runtime := from_wire(copy)) is not None:
                return apply_runtime(spec, runtime)
        return spec

    @property
    def image(self) -> str:
        """The trainer's image, or an empty string while it is known only to a runtime that has not been copied."""
        return parse_template(self.spec).trainer.image

    @property
    def created(self) -> datetime | None:
        """When the job was submitted."""
        return parse_time(self.raw["metadata"].get("creationTimestamp"))

    @property
    def deleting(self) -> bool:
        """Whether the job is being deleted."""
        return "deletionTimestamp" in self.raw["metadata"]

    @cached_property
    def status(self) -> DistTrainJobStatus:
        """The typed status, with control characters escaped and unknown fields omitted."""
        status = self.raw.get("status") or {}
        if "formatVersion" not in status:  # An earlier release has left out required fields of these two.
            status = {name: value for name, value in status.items() if name != "source" or "digest" in value}
            if "digest" not in (status.get("checkpoint") or {}).get("lastCommitted", {"digest": ""}):
                del status["checkpoint"]
        return DistTrainJobStatus.model_validate(escape_strings(status), extra="ignore")

    @property
    def has_status(self) -> bool:
        """Whether an operator has written the status. Until then it has only the API server's default."""
        return bool((self.raw.get("status") or {}).keys() - {"observedGeneration"})

    @property
    def state(self) -> str:
        """A one-word summary for display."""
        return "Deleting" if self.deleting else self.status.state or "Pending"

    def condition(self, kind: str) -> Condition | None:
        """Return the condition of type `kind`, such as `Running`, or None if the job has none."""
        return next((c for c in self.status.conditions or () if c.type == kind), None)

    def warning(self, kind: str) -> JobWarning | None:
        """Return the entry of `status.warnings` of type `kind`, such as `Stuck`, or None if the job has none."""
        return next((warning for warning in self.status.warnings or () if warning.type == kind), None)

    def is_condition_true(self, kind: str) -> bool:
        """Return whether the condition of type `kind` is present and True."""
        condition = self.condition(kind)
        return condition is not None and condition.status == "True"

    @property
    def succeeded(self) -> bool:
        return self.is_condition_true("Succeeded")

    @property
    def failed(self) -> bool:
        """Whether the job has failed permanently."""
        return self.is_condition_true("Failed")

    @property
    def finished(self) -> bool:
        """Whether the job has succeeded or failed."""
        return self.succeeded or self.failed

    @property
    def suspended(self) -> bool:
        """Whether the workers have stopped and the job is waiting to be resumed."""
        return self.is_condition_true("Suspended")

    @property
    def wait_condition(self) -> Condition | None:
        """The condition that says why the job is not training, or None if it is, or has finished or is suspended."""
        if self.finished or self.spec.get("suspend"):
            return None
        kinds = ("Admitted",) if self.is_condition_true("Running") else ("Admitted", "WorkersReady")
        return next((c for c in map(self.condition, kinds) if c is not None and c.status == "False"), None)

    @property
    def has_managed_checkpoints(self) -> bool:
        """Whether the runtime is known to save and restore the state, and not the program's own code."""
        attached = self.status.instrumentation
        checkpoints = self.status.checkpoint
        has_commit = checkpoints is not None and checkpoints.last_committed is not None
        return (
            bool(self.spec.get("entrypoint"))
            or has_commit
            or (attached is not None and attached.recovery != RecoveryMode.RESTART)
        )

    @property
    def has_non_finite_weights(self) -> bool:
        """Whether the weights of a script were NaN or infinite when they were last checked."""
        learning = self.warning("Learning")
        return learning is not None and learning.reason == "NonFiniteWeights"

    @property
    def is_recoverable(self) -> bool | None:
        """Whether a test has shown that a recovery would restore all state, or None if there was no test.

        It is also False if the program trains outside any protected loop. The message of the Recoverable condition
        names what would be lost, and the fix.
        """
        tested = self.condition("Recoverable")
        return None if tested is None or tested.status == "Unknown" else tested.status == "True"

    @property
    def is_recovery_exact(self) -> bool | None:
        """Whether all recoveries and resumes have passed their checks, or None if that is unknown or there were none.

        `status.recovery.checks` lists the state that was checked, was not restored or could not be checked.
        """
        exact = self.condition("RecoveryExact")
        return None if exact is None or exact.status == "Unknown" else exact.status == "True"

    @property
    def workers(self) -> int:
        """The value of `spec.workers`."""
        return int(self.spec.get("workers") or 1)

    @property
    def standby(self) -> int:
        """The value of `spec.standby`."""
        return int(self.spec.get("standby") or 0)

    @property
    def claim_name(self) -> str:
        """The name of the job's checkpoint claim, or an empty string if it has none."""
        volume = (self.spec.get("checkpoint") or {}).get("volume") or {}
        return str(volume.get("claimName") or (names.claim_name(self.name) if volume.get("size") else ""))

    @property
    def deletes_claim(self) -> bool:
        """Whether the job asks for its claim to be deleted with it."""
        volume = (self.spec.get("checkpoint") or {}).get("volume") or {}
        is_overridden = labels.KEEP_CLAIM in (self.raw["metadata"].get("annotations") or {})
        return volume.get("whenDeleted") == "Delete" and not is_overridden

    @property
    def storage_url(self) -> str:
        """The URL of the job's folder if it has only a bucket, and otherwise an empty string."""
        bucket = get_bucket(self.spec)
        return f"{bucket}/{self.namespace}/{self.name}" if bucket else ""

    @property
    def members(self) -> tuple[int, ...]:
        """The worker indices of the pods in the group, ordered by group rank."""
        return tuple(self.status.members or range(self.workers))

    @property
    def processes(self) -> int:
        """The number of ranks per worker. `auto` takes it from a launcher, or else is one per GPU, or one."""
        requested = self.spec.get("processesPerWorker", "auto")
        if isinstance(requested, int):
            return requested
        if (from_line := count_line_processes(self.spec)) is not None:
            return from_line
        limits = parse_template(self.spec).trainer.limits
        gpus = sum(int(n) for name, n in limits.items() if name.endswith(GPU_SUFFIX) and str(n).isdigit())
        return max(1, gpus)

    def can_have_run(self, worker: int, rank: int) -> bool:
        """Return whether the log of the pod with the index `worker` may contain lines of the global rank `rank`.

        Ranks move between pods when a standby is promoted or the group shrinks. In such jobs any pod may qualify.
        """
        moved = self.standby > 0 or self.members != tuple(range(self.workers))
        return moved or worker == rank // self.processes


@dataclass(frozen=True)
class Worker:
    """A worker pod at one point in time."""

    raw: Raw

    @property
    def name(self) -> str:
        return str(self.raw["metadata"]["name"])

    @property
    def uid(self) -> str:
        """The pod's UID, which distinguishes it from a replacement with the same name."""
        return str(self.raw["metadata"].get("uid", ""))

    @property
    def index(self) -> int:
        """The worker index, or -1 if the label is missing."""
        text = (self.raw["metadata"].get("labels") or {}).get(labels.WORKER_INDEX, "")
        return int(text) if text.isdigit() else -1

    @property
    def incarnation(self) -> str:
        """The incarnation for which the pod was created."""
        return str((self.raw["metadata"].get("labels") or {}).get(labels.INCARNATION, "?"))

    @property
    def node(self) -> str:
        """The node's name, or an empty string until the pod is scheduled."""
        return str((self.raw.get("spec") or {}).get("nodeName") or "")

    @property
    def created(self) -> datetime | None:
        return parse_time(self.raw["metadata"].get("creationTimestamp"))

    @property
    def container(self) -> Raw:
        """The trainer container's status."""
        statuses = (self.raw.get("status") or {}).get("containerStatuses") or ()
        return next((c for c in statuses if c.get("name") == names.CONTAINER), {})

    @property
    def started(self) -> bool:
        """Whether the container has started, so that it may have a log."""
        state = self.container.get("state") or {}
        return "running" in state or "terminated" in state

    @property
    def ended(self) -> bool:
        """Whether the pod has terminated."""
        phase = (self.raw.get("status") or {}).get("phase")
        return phase in ("Succeeded", "Failed")

    @property
    def summary(self) -> str:
        """The status as `kubectl get pods` shows it, including the reason for waiting or failing."""
        return escape_control_chars(self._summary())

    def _summary(self) -> str:
        if "deletionTimestamp" in self.raw["metadata"]:
            return "Terminating"
        status = self.raw.get("status") or {}
        state = self.container.get("state") or {}
        if waiting := state.get("waiting"):
            return str(waiting.get("reason") or "Waiting")
        if ended := state.get("terminated"):
            code = ended.get("exitCode")
            return f"{ended.get('reason') or 'Ended'} ({code})" if code else "Completed"
        return str(status.get("reason") or _unschedulable_reason(status) or status.get("phase") or "Pending")


def _unschedulable_reason(status: Raw) -> str:
    """Return the reason why the pod is not scheduled, or an empty string."""
    for condition in status.get("conditions") or ():
        if condition.get("type") == "PodScheduled" and condition.get("status") == "False":
            return str(condition.get("reason") or "")
    return ""


@dataclass(frozen=True)
class Event:
    """A Kubernetes Event about the job or one of its pods.

    Attributes:
        raw: The object as the API server has returned it.
    """

    raw: Raw

    @property
    def reason(self) -> str:
        """The cause in CamelCase."""
        return escape_control_chars(str(self.raw.get("reason") or ""))

    @property
    def message(self) -> str:
        return escape_control_chars(str(self.raw.get("message") or "").strip())

    @property
    def warning(self) -> bool:
        """Whether the event's type is Warning."""
        return self.raw.get("type") == "Warning"

    @property
    def about(self) -> str:
        """The object involved, such as `DistTrainJob/mnist` or `Pod/mnist-0`."""
        involved = self.raw.get("involvedObject") or {}
        return escape_control_chars(f"{involved.get('kind', '')}/{involved.get('name', '')}")

    @property
    def time(self) -> datetime | None:
        """When the event last occurred."""
        series = self.raw.get("series") or {}
        stamps = (series.get("lastObservedTime"), self.raw.get("eventTime"), self.raw.get("lastTimestamp"))
        first = next((s for s in stamps if s), self.raw["metadata"].get("creationTimestamp"))
        return parse_time(first)


def format_delete_options(job: Job) -> str:
    """Return the options of `disttrain delete` that make room for a new job on the same files."""
    if job.deletes_claim:
        return "--keep-claim --wait"
    return "--wait"
