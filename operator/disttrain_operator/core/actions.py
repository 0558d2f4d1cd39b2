"""The planner's output: a `Plan` and the actions and events in it.

`resources.apply` executes the actions. They form a closed union, so a new one fails type checking until it is handled
everywhere.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import assert_never

from disttrain_contract.agent_protocol import Assignment
from disttrain_operator.core.model import ClaimSpec, GangPolicy, Status
from disttrain_operator.core.workload import Placement


@dataclass(frozen=True, slots=True)
class CreateService:
    """Create the job's headless Service."""


@dataclass(frozen=True, slots=True)
class ExpandClaim:
    """Raise the size that the checkpoint PersistentVolumeClaim requests."""

    name: str
    size_bytes: int


@dataclass(frozen=True, slots=True)
class CreateClaim:
    """Create the checkpoint PersistentVolumeClaim."""

    claim: ClaimSpec


@dataclass(frozen=True, slots=True)
class CreatePod:
    """Create the pod of worker `index`, preferably not on a node in `avoid`, and never on a node in `excluded`."""

    index: int
    incarnation: int
    avoid: tuple[str, ...] = ()
    gang: GangPolicy | None = None
    """Set by the reconciler if the pod joins the job's PodGroup."""
    barred: tuple[str, ...] = ()
    """The nodes of `avoid` that the pod may not use. `avoidance` replaces the pod if it fits on no other node."""
    placement: Placement | None = None
    excluded: tuple[str, ...] = ()
    preferred: str | None = None
    """The node of the pod that this one replaces."""


@dataclass(frozen=True, slots=True)
class DeletePod:
    """Delete a pod if it still has this UID.

    `force` sets the grace period to 0. It is used when the node is gone or the container has already exited.
    """

    name: str
    uid: str
    force: bool = False


@dataclass(frozen=True, slots=True)
class StopPod:
    """Stop the containers that outlive the trainer, but keep the pod and therefore its logs."""

    name: str
    uid: str


@dataclass(frozen=True, slots=True)
class UpdateCa:
    """Give a pod the operator's current CA. It travels through the API server, which the pod's kubelet trusts."""

    name: str
    uid: str


@dataclass(frozen=True, slots=True)
class LabelRankZero:
    """Add or remove the label that selects the pod of rank 0."""

    name: str
    uid: str
    is_rank_zero: bool


@dataclass(frozen=True, slots=True)
class RefreshMounts:
    """Annotate a pod with the job's revision, which makes its kubelet refresh the mounted ConfigMaps at once."""

    name: str
    uid: str
    revision: int


@dataclass(frozen=True, slots=True)
class Assign:
    """Send an assignment to a pod's agent."""

    pod_uid: str
    assignment: Assignment


@dataclass(frozen=True, slots=True)
class DeleteJob:
    """Delete the job because `spec.ttlSecondsAfterFinished` has expired."""


Action = (
    CreateService
    | CreateClaim
    | ExpandClaim
    | CreatePod
    | DeletePod
    | StopPod
    | UpdateCa
    | RefreshMounts
    | LabelRankZero
    | Assign
    | DeleteJob
)


@dataclass(frozen=True, slots=True)
class Event:
    """A Kubernetes Event to record on the job, of type Warning or Normal."""

    reason: str
    message: str
    warning: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The result of planning one job.

    Attributes:
        status: The status to write before the actions are executed.
        actions: The changes to make in the cluster and the assignments to send.
        events: The events to record once the status is written.
        requeue_at: When to plan again even if nothing changes, or None to wait for a change.
        reason: A one-line explanation of the decision.
    """

    status: Status
    actions: tuple[Action, ...] = ()
    events: tuple[Event, ...] = ()
    requeue_at: datetime | None = None
    reason: str = ""


def describe(action: Action) -> str:  # noqa: C901 - one case for each action
    """Return an action as an imperative phrase for logs and error messages."""
    match action:
        case CreateService():
            return "create the headless Service"
        case ExpandClaim(name, size):
            return f"expand PersistentVolumeClaim {name} to {size >> 20}Mi"
        case CreateClaim(claim):
            return f"create PersistentVolumeClaim {claim.name} of {claim.size}"
        case CreatePod(index, _, avoid):
            avoiding = f", avoiding node {', '.join(avoid)}" if avoid else ""
            return f"create worker {index}{avoiding}"
        case DeletePod(name, _, force):
            return f"{'force-delete' if force else 'delete'} pod {name}"
        case StopPod(name, _):
            return f"stop the sidecars of pod {name}"
        case UpdateCa(name, _):
            return f"give pod {name} the operator's new CA"
        case LabelRankZero(name, _, _):
            return f"update the label of rank 0 on pod {name}"
        case RefreshMounts(name, _, revision):
            return f"have the ConfigMaps of pod {name} refreshed for revision {revision}"
        case Assign(pod_uid, assignment):
            verb = "stop" if assignment.stop else "join" if assignment.membership else "wait for"
            return f"ask pod {pod_uid} to {verb} the group of start {assignment.incarnation}"
        case DeleteJob():
            return "delete the job after its time to live"
        case _:
            assert_never(action)
