"""The planner's view of Kueue: a job's Workloads, and the changes that `queueing` can ask for.

A Workload is Kueue's record of a request for quota. A job has one, and a second one while it waits to grow.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from disttrain_operator.core.pod_problems import PodRefusal

DEFAULT_QUEUE = "default"
"""Kueue uses the LocalQueue of this name, if it exists, for everything in its namespace that names no queue."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """The resources that a Workload asks for.

    It is stored in an annotation, because Kueue may change the Workload's spec.
    """

    queue: str
    count: int
    """The number of pods."""
    min_count: int | None = None
    """The number of pods with which Kueue may admit the job if `count` does not fit."""
    replaces: str | None = None
    """The name of the admitted Workload that this larger one replaces."""
    pod_digest: str = ""
    """A digest of the fields that determine the size and the placement of a pod."""
    priority_class: str | None = None
    """The name of a WorkloadPriorityClass."""
    max_seconds: str | None = None
    """The limit on the execution time, as the job's label gives it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """The fields that Kueue's admission adds to each pod: its flavors' nodes, and the marks for topology assignment."""

    node_selector: Mapping[str, str] = field(default_factory=dict)
    tolerations: tuple[Mapping[str, object], ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    annotations: Mapping[str, str] = field(default_factory=dict)
    has_topology: bool = False
    """Whether Kueue assigns each pod to a node or domain. The pod then waits behind a scheduling gate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """An observed Workload of the job."""

    name: str
    uid: str = ""
    version: str = ""
    request: Request
    has_quota: bool = False
    is_admitted: bool = False
    """Whether the Workload has quota and has also passed its admission checks."""
    granted: int = 0
    """The number of pods for which it has quota."""
    cluster_queue: str = ""
    placement: Placement | None = None
    eviction: tuple[str, str] | None = None
    """The reason and message of an eviction. They remain until Kueue reserves quota again."""
    pending_message: str = ""
    """Kueue's explanation of why the Workload is not admitted."""
    pods_ready: str | None = None
    """The reason of the PodsReady condition."""
    finished: str | None = None
    """The reason of the Finished condition."""


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueState:
    """Everything that one reconcile has observed about a job's place in Kueue."""

    workloads: tuple[Workload, ...] = ()
    request: Request | None = None
    """The request for all pods of the job as it is now, or None if the job has no queue."""
    is_labeled: bool = True
    """Whether the job's queue label names the queue of `request`."""
    is_installed: bool = True
    is_current: bool = True
    """False if the last attempt to read the Workloads has failed."""
    pod_refusal: PodRefusal | None = None
    """Why the dry run of a pod has failed."""
    error: str | None = None
    """Why the last attempt to read or change a Workload has failed."""


@dataclass(frozen=True, slots=True)
class LabelJob:
    """Set the job's queue label. Without it, Kueue may queue each pod a second time."""

    queue: str


@dataclass(frozen=True, slots=True)
class SubmitWorkload:
    """Create a Workload or, if `pending` is given, change the request of one that has no quota."""

    request: Request
    pending: Workload | None = None


@dataclass(frozen=True, slots=True)
class ShrinkWorkload:
    """Give back the quota for all but `count` pods."""

    workload: Workload
    count: int


@dataclass(frozen=True, slots=True)
class SetPodsReady:
    """Write the PodsReady condition, without which Kueue evicts the Workload after a timeout."""

    workload: Workload
    reason: str


@dataclass(frozen=True, slots=True)
class ReleaseQuota:
    """Give back the quota of an evicted Workload, which puts it into its queue again."""

    workload: Workload


@dataclass(frozen=True, slots=True)
class FinishWorkload:
    """Write the Finished condition, which frees the quota for good."""

    workload: Workload
    reason: str


@dataclass(frozen=True, slots=True)
class DeleteWorkload:
    """Delete a Workload, which also frees its quota."""

    workload: Workload


Change = LabelJob | SubmitWorkload | ShrinkWorkload | SetPodsReady | ReleaseQuota | FinishWorkload | DeleteWorkload
