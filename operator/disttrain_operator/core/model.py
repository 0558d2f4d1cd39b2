"""What the planner sees and says: frozen values, no Kubernetes types, no clocks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from math import inf

from disttrain_contract.drill import DrillMarker, Fault
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Checkpoint, Progress, Report
from disttrain_operator.core.conditions import Condition
from disttrain_operator.core.goodput import GoodputLedger


class RuleAction(StrEnum):
    """What is done about a failure."""

    FAIL = "Fail"
    RESTART_GROUP = "RestartGroup"
    IGNORE = "Ignore"


class CleanPodPolicy(StrEnum):
    """Which pods are removed when the job finishes."""

    RUNNING = "Running"
    ALL = "All"
    NONE = "None"


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """A recovery rule: matches by exit code or by class."""

    action: RuleAction
    exit_codes: frozenset[int] = frozenset()
    reason: FailureClass | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedDrill:
    """A fault that is made on purpose, once this step is finished."""

    fault: Fault
    rank: int = 0
    at_step: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimSpec:
    """The checkpoint volume: `name` is the claim's name, `size` is set when the operator makes it."""

    name: str
    size: str | None = None
    storage_class: str | None = None
    access_modes: tuple[str, ...] = ("ReadWriteMany",)


@dataclass(frozen=True, slots=True, kw_only=True)
class Spec:
    """The parts of the spec on which decisions hang; manifests read the rest from `Job.raw_spec`."""

    workers: int
    min_workers: int | None = None
    """How small the group may become; None: it keeps its size."""
    ranks_per_replica: int = 1
    """So many hold a model together, and come and go together."""
    workers_per_replica: int | None = None
    """The same, where it does not depend on how many ranks a worker has."""
    standby: int = 0
    processes: int | None = None
    suspend: bool = False
    active_deadline: timedelta | None = None
    startup_deadline: timedelta | None = None
    ttl: timedelta | None = None
    clean_pod_policy: CleanPodPolicy = CleanPodPolicy.RUNNING
    rules: tuple[Rule, ...] = ()
    max_failures: int = 5
    budget_window: timedelta | None = None
    refill_on_progress: bool = True
    claim: ClaimSpec | None = None
    keep: int = 3
    managed_by: str | None = None
    avoid_unhealthy_nodes: bool = True
    """New pods prefer nodes that have not failed jobs."""
    reports_steps: bool = True
    """False: a `command`. All that is known of it is that it runs."""
    meets_seldom: bool = False
    """Ranks train by themselves in between, and a group that ends goes back to its last meeting."""
    resize_rewinds: bool = False
    """With another number of workers training goes back to its newest checkpoint: the model is cut over all ranks (`shard: full`)."""
    drills: tuple[PlannedDrill, ...] = ()
    """Faults that are made on purpose, one after the other."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerCounts:
    """Counts for the status."""

    desired: int = 0
    ready: int = 0
    active: int = 0
    succeeded: int = 0
    failed: int = 0
    standby: int | None = None
    """Connected pods that wait for a place; None: the job asks for none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovery:
    """One failure and the way out of it; the second half is filled in when training goes on."""

    incarnation: int
    cause: str
    failure_class: FailureClass
    failed_at: datetime
    rank: int | None = None
    pod: str | None = None
    node: str | None = None
    exit_code: int | None = None
    traceback: str | None = None
    step: int | None = None
    restored_step: int | None = None
    source: str | None = None
    detect_seconds: float | None = None
    recover_seconds: float | None = None
    lost_steps: int | None = None
    drill: str | None = None
    """The fault of the fire drill that it was."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Drilled:
    """A fire drill that was made, and what was measured of it."""

    fault: Fault
    where: str
    step: int
    """The last one that was known then."""
    recovered: bool = False
    failure_class: str | None = None
    cause: str | None = None
    detect_seconds: float | None = None
    recover_seconds: float | None = None
    source: str | None = None
    lost_steps: int | None = None
    incarnation: int | None = None
    """Of a drill of `spec.drill`: the one that it is for. None: somebody has made it with `disttrain drill`."""
    pod: str | None = None
    rank: int | None = None
    """The same: whom it is for."""
    injected: bool | None = None
    """Whether a fault of `spec.drill` happened. None: not yet, or it could not be confirmed."""


@dataclass(frozen=True, slots=True)
class NodeFailure:
    """A failure that speaks against the node on which it happened."""

    node: str
    failure_class: FailureClass
    at: datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class StandbyTrouble:
    """Standbys that died while they waited. It concerns nobody but them: no budget, no group."""

    failures: int
    """In a row: without a long quiet time between them."""
    failed_at: datetime
    cause: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """The job's durable memory. Everything that must survive a crash of the operator is here."""

    conditions: tuple[Condition, ...] = ()
    state: str | None = None
    observed_generation: int | None = None
    incarnation: int = 0
    """0: never started."""
    attempts: int = 0
    """Incarnations that were charged, in the job's whole life."""
    charges: tuple[datetime, ...] = ()
    """When the failures happened that count against the budget now."""
    charged_step: int = 0
    """Newest committed step at the last charge."""
    without_progress: int = 0
    """How many charged failures in a row have come without any."""
    start_time: datetime | None = None
    first_run: datetime | None = None
    """When a group of this job was whole and at work for the first time."""
    completion_time: datetime | None = None
    restart_after: datetime | None = None
    replacing: tuple[str, ...] = ()
    """UIDs of dead pods whose failure has been charged: the next passes delete them."""
    seats: tuple[int, ...] = ()
    """Group position → worker index of the pod that holds it in this incarnation. Empty: in order, as in an older status."""
    finished: tuple[int, ...] = ()
    """Seats, by worker index, whose ranks have all ended well in this incarnation: nobody misses their pods."""
    standby_trouble: StandbyTrouble | None = None
    workers: WorkerCounts = field(default_factory=WorkerCounts)
    progress: Progress | None = None
    checkpoint: Checkpoint | None = None
    inherited_step: int | None = None
    """Where training went on from an earlier job's checkpoint. Set until this job has committed one itself."""
    inherited_path: str | None = None
    """Where that checkpoint is on the volume."""
    lost_steps: int | None = None
    """What the last stop has cost: set while the job is suspended, when it has failed and all have ended, or when a resized group had to go
    back."""
    resized_at_step: int | None = None
    """Set until the resized group has gone on from there: the last step that was told before."""
    recoveries: int = 0
    last_recovery: Recovery | None = None
    node_failures: tuple[NodeFailure, ...] = ()
    """The last of them, oldest first: facts, from which all jobs together mark nodes (`marks`)."""
    goodput: GoodputLedger = field(default_factory=GoodputLedger)
    drills: tuple[Drilled, ...] = ()
    """Oldest first. Those of `spec.drill` among them say how far that plan is carried out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """A DistTrainJob as read from the API server."""

    namespace: str
    name: str
    uid: str
    generation: int
    created: datetime
    spec: Spec
    status: Status = field(default_factory=Status)
    deleting: bool = False
    invalid: str | None = None
    """The spec cannot be understood (an older or newer CRD): this sentence says why."""
    raw_spec: Mapping[str, object] = field(default_factory=dict)
    drill: DrillMarker | None = None
    """A fire drill that somebody has announced."""
    drilled: Drilled | None = None
    """What `disttrain drill` has measured last."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentView:
    """What the stream knows about a pod's agent."""

    report: Report
    connected: bool
    silent_seconds: float = 0.0
    """Since the stream was lost; 0 while it is connected."""
    known_seconds: float = inf
    """Since it was first heard of."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerExit:
    """How the trainer container ended, or why it never ran."""

    exit_code: int
    reason: str = ""
    """The kubelet's word: Completed, Error, OOMKilled, ContainerCannotRun, Evicted…"""
    message: str = ""
    report: Report | None = None
    """The agent's last words, from the termination message."""
    init: str | None = None
    """The init container that failed before it: the rest is about that one."""
    overran: bool = False
    """The kubelet has evicted the pod because it used more disk than it may."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pod:
    """A worker pod. A pod with `foreign` has our name but is not ours."""

    name: str
    uid: str
    index: int
    incarnation: int
    """The one it was created for."""
    ip: str | None = None
    node: str | None = None
    deleting: bool = False
    finalized: bool = False
    """Somebody else has to agree before its name is free."""
    grace_seconds: float = 0.0
    """What its containers are given to end, if it is on its way out."""
    exit: ContainerExit | None = None
    """Set when the trainer container has ended, or never will begin."""
    ended_seconds: float = 0.0
    """Since that was seen."""
    lingers: bool = False
    """The pod has not ended with it: the kubelet takes about a second to say so, and another container, put there by the cluster, may run on.
    It still holds all its resources."""
    placed: datetime | None = None
    """When it was given its node."""
    running_seconds: float | None = None
    """Since its container was seen to run."""
    lost: str | None = None
    """Set when the pod was evicted, preempted or its node is gone: the reason's sentence."""
    disrupted: str | None = None
    """Why the cluster has told it to end, while it still may save: the same sentence."""
    node_at_fault: bool = False
    """It is lost because its node does not answer, has turned it away, or has not removed it long after it was deleted."""
    waiting: tuple[str, str] | None = None
    """(reason, message) while the container cannot start: ImagePullBackOff, Unschedulable, CreateContainerConfigError…"""
    image_digest: str | None = ""
    """Of the trainer container. None: the kubelet has not reported the container's start yet. Empty: it reports no digest."""
    agent: AgentView | None = None
    foreign: bool = False

    @property
    def dead(self) -> bool:
        """Its container has ended other than by success, or it is lost before that was seen."""
        return self.exit.exit_code != 0 if self.exit is not None else self.lost is not None

    @property
    def report(self) -> Report | None:
        """The newest word of its agent, over the stream or at its end."""
        if self.exit is not None and self.exit.report is not None:
            return self.exit.report
        return self.agent.report if self.agent is not None else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """The checkpoint PersistentVolumeClaim as it is."""

    name: str
    phase: str = "Bound"
    access_modes: tuple[str, ...] = ()
    capacity_bytes: int | None = None
    deleting: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSnapshot:
    """Everything a pass has observed about one job."""

    job: Job
    pods: tuple[Pod, ...] = ()
    claim: Claim | None = None
    """None: there is none of that name (or the job wants none)."""
    service_exists: bool = False
    refused: str | None = None
    """The API server would not make a worker pod (quota, admission, an invalid field): its words."""
    claim_refused: str | None = None
    """The same of the job's claim."""
    others: tuple[tuple[NodeFailure, ...], ...] = ()
    """What each of the other jobs has recorded against nodes."""
    trusted: frozenset[str] = frozenset()
    """Nodes whose marks the platform's team wants ignored."""
    may_drill: bool = True
    """Whether jobs of this cluster may plan faults for themselves."""
    steps_per_second: float = 0.0
    """Of late. 0: nobody knows."""
    never_seen: frozenset[int] = frozenset()
    """Worker indices of members for which this operator process has not seen any pod."""
