"""The planner's view of a job and its pods, as frozen dataclasses without Kubernetes types.

`parsing.observe` parses API objects into these classes, and `manifests.status` converts `Status` to and from JSON.
`ObservedJob`, at the end of the file, is the complete input of one call to `plan`.

A pod has two numbers. Its worker index is the suffix of its name and never changes. Its group rank is its position in
`Status.members` and can differ in each incarnation. A pod that is not a member is a standby.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from enum import IntEnum, StrEnum, auto
from math import inf
from types import MappingProxyType

from disttrain_contract.agent_protocol import AgentState, Report, SourceVersion
from disttrain_contract.artifacts import InputVersion
from disttrain_contract.env import RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Checkpoint, Instrumentation, Progress, RecoveryMode, SnapshotReport, Training
from disttrain_contract.rollback import Repetition, Rollback
from disttrain_contract.state_source import StateSource
from disttrain_operator.core.conditions import Condition, JobWarning
from disttrain_operator.core.pod_problems import PodRefusal, PodWait
from disttrain_operator.core.scheduling import Amounts
from disttrain_operator.core.template import PodTemplate
from disttrain_operator.core.workload import QueueState

MAX_CAUSE_LENGTH = 1000
"""The number of characters of a failure's cause that the status stores."""
MAX_EARLIER_FAILURES = 50
"""The number of failures that the status keeps besides the last one."""
MAX_TIMELINE_ENTRIES = 200
"""The number of intervals in the goodput timeline. A failure adds up to four."""


class RuleAction(StrEnum):
    """The response to a failure. `IGNORE` restarts the group without charging the failure budget."""

    FAIL = "Fail"
    RESTART_GROUP = "RestartGroup"
    IGNORE = "Ignore"
    WARN = "Warn"
    """Applies only to `FINDING_CLASSES`."""


class Response(StrEnum):
    """The stages of the escalation, in their order."""

    RESTART_RANKS = "RestartRanks"
    REPLACE_PODS = "ReplacePods"
    LEAVE_NODE = "LeaveNode"


class Symptom(StrEnum):
    """How a fault appears, as far as that matters to the escalation."""

    ERROR = "Error"
    """The ranks cannot continue, for a reason that may pass with time."""
    EXCEPTION = "Exception"
    """An error that the same steps would raise again, and that has come without progress since the last failure."""
    BUG = "Bug"
    """An exception that no pod or node causes. See `bugs`."""
    HARDWARE = "Hardware"
    HUNG_MOUNT = "HungMount"
    CUT_LINK = "CutLink"
    """Pods that the operator hears from do not answer each other."""
    MISMATCH = "Mismatch"
    """The ranks have called different collectives."""
    PAUSE = "Pause"
    """A hang that may end by itself."""
    LONG_PAUSE = "LongPause"
    """A pause that was allowed, and has not ended."""
    WRONG_STATE = "WrongState"
    SLOWNESS = "Slowness"


class Verdict(StrEnum):
    """Where the escalation has located a fault."""

    TRANSIENT = "Transient"
    POD = "Pod"
    NODE = "Node"
    PROGRAM = "Program"


class Evidence(StrEnum):
    """A job's evidence of a node's part in a failure."""

    SUSPECTED = "Suspected"
    """The fault began on the node, and has passed. Nobody avoids the node, but this job leaves it if that recurs."""
    LEFT = "Left"
    """The job has left the node, but the fault may have passed by itself. Only this job avoids the node."""
    CONFIRMED = "Confirmed"
    """The node has had a hardware error or was not ready, or a fault has returned there while other nodes passed."""
    WITHDRAWN = "Withdrawn"
    """The fault has followed the job to another node. The entry cancels the record that other jobs may have seen."""


class Waiver(StrEnum):
    """The avoided nodes that a job's new pods may use, because no other node has had room. See `avoidance`."""

    RECORDS = "Records"
    """All except the nodes that this job has left."""
    ALL = "All"


class CleanPodPolicy(StrEnum):
    """Which pods are deleted when the job finishes."""

    RUNNING = "Running"
    ALL = "All"
    NONE = "None"


class GangScheduler(StrEnum):
    """The scheduler for which PodGroups are written."""

    KUBERNETES = "kubernetes"
    """The Kubernetes scheduler, if the cluster serves its PodGroup API."""
    VOLCANO = "volcano"
    KAI = "kai"
    COSCHEDULING = "coscheduling"
    NONE = "none"


@dataclass(frozen=True, slots=True, kw_only=True)
class GangPolicy:
    """How the administrator wants jobs to get all their pods or none. A timeout of zero never expires."""

    scheduler: GangScheduler = GangScheduler.NONE
    scheduler_name: str = ""
    """The pods' `schedulerName`, or empty for the scheduler's usual one."""
    timeout: timedelta = timedelta(0)
    """How long a job may hold some of its pods while it cannot get the others."""
    recovery_timeout: timedelta = timedelta(0)
    """The same for a job that has lost a pod, whose other pods may have the training state."""
    node_topology: str = ""
    """The name of a KAI Topology whose only level is the node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GangStatus:
    """The contents of `status.gang`."""

    release_at: datetime | None = None
    """When the job releases its pods unless it gets the missing ones."""
    releases: int = 0
    """How often it has done so since it last ran."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """An entry of `spec.recovery.rules`, which matches a failure by exit code or by class."""

    action: RuleAction
    exit_codes: frozenset[int] = frozenset()
    reason: FailureClass | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PreflightSpec:
    """The contents of `spec.preflight`."""

    timeout_seconds: float
    slowdown_factor: float


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimSpec:
    """The requested checkpoint PersistentVolumeClaim. The operator creates it if `size` is set."""

    name: str
    size: str | None = None
    storage_class: str | None = None
    access_modes: tuple[str, ...] = ("ReadWriteMany",)
    is_limited_to_job_folder: bool = False
    """Whether the pods mount only the job's folder, because other jobs may use the claim too."""
    is_deleted_with_job: bool = False


@dataclass(frozen=True, slots=True)
class RuntimeRef:
    """The kind and name of a TrainRuntime or a ClusterTrainRuntime."""

    kind: str
    name: str

    def describe(self) -> str:
        """Return the kind and the name, for messages."""
        return f"{self.kind} {self.name}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Runtime:
    """One generation of a runtime."""

    ref: RuntimeRef
    generation: int
    template: str
    """The pod template as JSON, which is cheaper than an object to cache, to compare and to write with each status."""
    allowed_overrides: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RuntimeProblem:
    """Why a runtime cannot be used."""

    message: str
    is_missing: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Spec:
    """The spec fields that affect decisions. The others are in `Job.run` or, for the pod, in `Job.template`."""

    workers: int
    min_workers: int | None = None
    """The smallest group size of an elastic job, or None if the size is fixed."""
    sizes: tuple[int, ...] | None = None
    """The group sizes that keep an elastic script's global batch, in ascending order, or None if any size may run."""
    allows_incomplete: bool = False
    allows_batch_change: bool = False
    ranks_per_replica: int = 1
    """The number of ranks that share one model replica. They join and leave the group together."""
    workers_per_replica: int | None = None
    """The number of workers per replica, if it does not depend on the number of processes per worker."""
    standby: int = 0
    processes: int | None = None
    suspend: bool = False
    active_deadline: timedelta | None = None
    startup_deadline: timedelta | None = None
    ttl: timedelta | None = None
    clean_pod_policy: CleanPodPolicy = CleanPodPolicy.RUNNING
    rules: tuple[Rule, ...] = ()
    warn_only: bool = False
    """Whether `FINDING_CLASSES` without a rule only cause warnings."""
    max_failures: int = 5
    budget_window: timedelta | None = None
    refill_on_progress: bool = True
    claim: ClaimSpec | None = None
    is_remote_only: bool = False
    """Whether the job has remote storage and no claim, so that each pod has a job directory of its own."""
    requests: Amounts = field(default_factory=dict)
    """The least that each worker pod requests."""
    has_pod_affinity: bool = False
    """Whether the job requires a pod affinity of its own."""
    runtime: RuntimeRef | None = None
    keep: int = 3
    grace_seconds: int = 30
    checkpoint_settings: tuple[str, ...] = ()
    """The fields of `spec.checkpoint`, besides the volume, that the user has set to other than their default."""
    resumes_always: bool = False
    """Whether the job resumes from an earlier job's checkpoint even if the run has changed (`resume: Always`)."""
    managed_by: str | None = None
    queue: str | None = None
    """The name of Kueue's LocalQueue, from `spec.queueName` or else from the job's label."""
    avoid_unhealthy_nodes: bool = True
    runs_task: bool = True
    """Whether the job has an entrypoint, which is known to report steps and checkpoints before any rank says so."""
    recovery_timeout: timedelta | None = None
    hold: timedelta | None = None
    """The value of `spec.recovery.holdSeconds`."""
    recovers_from_hangs: bool = False
    """Whether `spec.recovery.hangTimeoutSeconds` is set, which makes a hang of any program a failure."""
    syncs_periodically: bool = False
    """Whether ranks train locally between sync points, so that a new group resumes from the last sync point."""
    resize_needs_checkpoint: bool = False
    """Whether a resized group resumes from a checkpoint because the model is sharded over all ranks (`shard: full`)."""
    preflight: PreflightSpec | None = None

    @property
    def has_storage(self) -> bool:
        """Whether the job has a directory whose files outlive its pods, on a claim or in remote storage."""
        return self.claim is not None or self.is_remote_only

    def has_rule_for(self, failure_class: FailureClass) -> bool:
        """Return whether a recovery rule treats this class as a failure."""
        return self._find_action(failure_class) not in (None, RuleAction.WARN)

    def fails_on(self, failure_class: FailureClass) -> bool:
        """Return whether a recovery rule fails the job for this class."""
        return self._find_action(failure_class) is RuleAction.FAIL

    def only_warns_of(self, failure_class: FailureClass) -> bool:
        """Return whether the user wants no response to a finding of this class."""
        action = self._find_action(failure_class)
        return self.warn_only if action is None else action is RuleAction.WARN

    def _find_action(self, failure_class: FailureClass) -> RuleAction | None:
        return next((rule.action for rule in self.rules if rule.reason is failure_class), None)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerCounts:
    """The contents of `status.workers`."""

    desired: int = 0
    ready: int = 0
    active: int = 0
    standby: int | None = None
    """The number of connected standbys, or None if the job requests none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovery:
    """A failure and the recovery from it. The fields that describe the recovery are None until training resumes."""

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
    step_is_lower_bound: bool = False
    """Whether training may have gone beyond `step`, so that more than `lost_steps` may be lost."""
    restored_step: int | None = None
    source: str | None = None
    detect_seconds: float | None = None
    recover_seconds: float | None = None
    lost_steps: int | None = None
    method: str | None = None
    """The `RecoveryMode` with which training continued."""
    fallback: str | None = None
    """The methods that were given up, each with the reason."""
    plain_resume: bool = False
    """Whether an exact recovery was given up."""
    oom_kill: bool = False
    """See `Failure.is_oom_kill`."""
    response: Response | None = None
    """None if no fault had to be located, as after an eviction."""
    obstacle: str | None = None
    """Why the pods of `response` were not replaced, such as a lack of room on other nodes."""
    pause_location: str | None = None
    """See `MemberFailure.pause_location`."""
    verdict: Verdict | None = None
    """None until the fault has ended or has been attributed to the program."""

    @property
    def uses_plain_resume(self) -> bool:
        """Whether the ranks continue from an incomplete state, which ends with this recovery."""
        return self.recover_seconds is None and self.plain_resume

    def add_fallback(self, method: RecoveryMode, why: str) -> Recovery:
        """Return a copy in which `method` is given up."""
        return replace(self, fallback="; ".join(filter(None, [self.fallback, f"{method}: {why}"])))


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckResults:
    """The contents of `status.recovery.checks`. See `exactness`."""

    incarnation: int = 0
    """The last incarnation that has reported where it resumed."""
    pending_step: int | None = None
    """The step that it restored, until its checks are reported."""
    checked: tuple[str, ...] = ()
    """From the latest report. The other two lists accumulate."""
    not_restored: tuple[str, ...] = ()
    unchecked: tuple[str, ...] = ()
    repeated_steps: int | None = None
    last_repeated_steps: int | None = None
    """The part of `repeated_steps` that `incarnation` has reported."""
    rounding: float | None = None
    doubt: str | None = None
    difference: str | None = None
    move: str | None = None
    """Says which rank had changed its node before `difference`, if that may be the cause."""


@dataclass(frozen=True, slots=True)
class NodeFailure:
    """A failure that its node may have caused."""

    node: str
    failure_class: FailureClass
    at: datetime
    evidence: Evidence = Evidence.SUSPECTED
    signature: str | None = None
    """Set with a verdict against the node, which is withdrawn if a fault with this signature appears elsewhere."""


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """A node failure that outlives its job."""

    namespace: str
    failure: NodeFailure
    was_not_ready: bool = False
    """Whether Kubernetes has reported the loss of the node too."""


@dataclass(frozen=True, slots=True)
class NodeHistory:
    """The node records of all namespaces."""

    records: tuple[NodeRecord, ...] = ()
    cleared: Mapping[str, datetime] = field(default_factory=dict)
    """When an administrator has cleared each node. Failures up to that time do not count."""


@dataclass(frozen=True, slots=True)
class Suspect:
    """A worker in which a fault may have begun, with the UID and the node of its pod at that time."""

    group_rank: int
    uid: str
    node: str | None = None

    @property
    def place(self) -> str:
        """The node. In a local run, each worker stands for one."""
        return self.node or str(self.group_rank)


@dataclass(frozen=True, slots=True, kw_only=True)
class Occurrence:
    """One appearance of a fault, and the response to it."""

    incarnation: int
    failure_class: FailureClass
    symptom: Symptom
    signature: str
    """Equal for the same fault on any rank and at any step."""
    at: datetime | None = None
    step: int | None = None
    verified_step: int = 0
    """For damaged state, see `Finding.verified_step`."""
    suspects: tuple[Suspect, ...] = ()
    is_ambiguous: bool = False
    """Whether only one of the suspects is the cause."""
    may_be_mount: bool = False
    """Whether a dead mount could look like this."""
    has_control: bool = False
    """Whether it began on a single node, while workers on other nodes did the same work without it."""
    is_unrestored: bool = False
    """Whether the ranks are known to have started without any state from the runtime."""
    response: Response | None = None
    targets: tuple[Suspect, ...] = ()
    """See `Experiment.targets`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Replacement:
    """The request to replace members that are still alive. `replacement` carries it out, and then clears it."""

    pods: tuple[str, ...]
    """Their UIDs."""
    failure_class: FailureClass
    reason: str
    """The failure's message. For a straggler, it is a clause that can follow "because"."""
    requested_at: datetime
    excluded_nodes: tuple[str, ...] = ()
    """The nodes to leave. Without any, each new pod prefers the node of the old one, so that only the pod changes."""
    is_working: bool = False
    """Whether the pods can train, so that they are kept unless their successors have room."""
    rank: int | None = None
    """The straggler."""


HARMLESS_LOCATION = "infinite weights or the optimizer state"
"""The location of a tolerance that covers only `Finding.may_be_harmless`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tolerance:
    """A finding that the escalation could not heal, and on which it does not act again."""

    failure_class: FailureClass
    message: str
    location: str | None = None
    """For a pause, see `MemberFailure.pause_location`. For NON_FINITE, it may be `HARMLESS_LOCATION`."""
    factor: float | None = None
    """For a straggler, see `Straggler.factor`."""
    step: int | None = None
    """For a pause, the step that training must pass to show that the pause ends by itself."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestartSafety:
    """Whether a running program is restarted to heal a finding, or else why not. See `restart_safety`."""

    is_safe: bool
    message: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class TorchrunFallback:
    """The first incarnation without a restore, and the failure that has led to it. See `source`."""

    incarnation: int
    step: int
    cause: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StandbyFailures:
    """Recent failures of idle standbys. They affect neither the group nor the failure budget."""

    failures: int
    """The number of failures since the standby back-off was last reset."""
    failed_at: datetime
    cause: str


class PreflightState(StrEnum):
    """How far the preflight check has come."""

    REQUESTED = "Requested"
    """The escalation needs a check, even if the spec asks for none."""
    RUNNING = "Running"
    FINISHED = "Finished"


@dataclass(frozen=True, slots=True)
class NodeProblem:
    """The condition or taint that makes a node unhealthy."""

    description: str
    blocks_scheduling: bool = False
    """Whether it already keeps new pods off the node."""


class Source(IntEnum):
    """The state from which an incarnation starts, in the order of the training that it repeats."""

    MEMORY = auto()
    """The newest state, which is usually a snapshot. The ranks start without running the command again."""
    MEMORY_AGAIN = auto()
    """The same state without that shortcut, which may have caused the previous attempt to fail."""
    INCOMPLETE = auto()
    """The newest state without its position in the data, or without the runtime's additions."""
    CHECKPOINT = auto()
    """The newest checkpoint. The snapshot is dropped."""
    EARLIER = auto()
    """The newest checkpoint from before the state became incomplete."""
    OWN_RESUME = auto()
    """The state that the program loads by itself, or step 0 if it has no such code."""
    UNPROTECTED = auto()
    """The same, and the job takes no more snapshots or checkpoints, as under torchrun."""
    STOP = auto()
    """None. The job fails, and keeps all of its state."""


class SnapshotUse(StrEnum):
    """How an incarnation uses the snapshot in the memory of its pods."""

    EXPECTED = "Expected"
    """It loads the snapshot in the fastest way, without starting the command again."""
    RETRIED = "Retried"
    """It loads the snapshot without that shortcut, which may have caused the previous attempt to fail."""
    REJECTED = "Rejected"
    """It drops the snapshot."""


class TimeBucket(StrEnum):
    """An activity on which a job spends its time."""

    QUEUED = "queued"
    """The job is not admitted yet, or a worker cannot be scheduled, at the start or after a failure."""
    SUSPENDED = "suspended"
    STARTING = "starting"
    """Pod start, image pull, imports and the first step."""
    PRODUCTIVE = "productive"
    """Steps that have not been computed before."""
    CHECKPOINT_STALL = "checkpointStall"
    """Training is blocked by a checkpoint: by the copy to memory or, at the end, by the disk."""
    STALLED = "stalled"
    """The ranks wait for a straggler or make no steps, without a failure, or the job waits for an update."""
    DETECTING = "detecting"
    """From the last step before a failure, or from the job's end, until the operator responds."""
    RECOVERING = "recovering"
    """From detection until the first step of the next incarnation."""
    RECOMPUTING = "recomputing"
    """Steps that were lost and are computed again."""


@dataclass(frozen=True, slots=True)
class GoodputLedger:
    """The seconds spent in each bucket, and the bucket that has been open since `since`. See `goodput`."""

    current: TimeBucket | None = None
    since: datetime | None = None
    seconds: Mapping[TimeBucket, float] = field(default_factory=lambda: MappingProxyType({}))
    timeline: tuple[tuple[TimeBucket, datetime], ...] = ()
    """The latest buckets with the time at which each was opened, oldest first. It includes the open one."""
    last_step_at: datetime | None = None
    """When the step in `Status.progress` was completed. It changes only with that step, so it adds no write."""

    def add(self, bucket: TimeBucket, seconds: float) -> GoodputLedger:
        """Return a copy with `seconds` added to a bucket. A negative duration counts as zero."""
        total = round(self.seconds.get(bucket, 0.0) + max(0.0, seconds), 3)
        return replace(self, seconds=MappingProxyType({**self.seconds, bucket: total}))

    @property
    def active_seconds(self) -> float:
        """The recorded time during which the job was not suspended."""
        return sum(seconds for bucket, seconds in self.seconds.items() if bucket is not TimeBucket.SUSPENDED)

    @property
    def ratio(self) -> float | None:
        """The productive fraction of `active_seconds`, or None if no time is recorded."""
        active = self.active_seconds
        return round(self.seconds.get(TimeBucket.PRODUCTIVE, 0.0) / active, 4) if active > 0 else None


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageVersion:
    """The trainer's image as the spec names it, and the digest that this name had for the first worker."""

    name: str
    digest: str
    is_pinned: bool = False
    """Whether a registry has the digest, so that later pods can name it."""
    is_local_id: bool | None = None
    """Whether the digest is the image's ID, which no digest of a manifest equals. Version 0.6 has not recorded it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CodeSpec:
    """What the spec says about the job's code. See `update`."""

    digest: str
    """Identifies `spec.source`, `spec.revision`, `spec.command` and `spec.args`."""
    program_digest: str = ""
    """Identifies the same fields without `spec.revision`, and `spec.pip`. A change of either digest is an update."""
    pod_digest: str = ""
    """Identifies the parts of these fields that are built into a pod."""
    mounts_config_map: bool = False
    has_sub_path: bool = False
    """Whether the trainer mounts a ConfigMap with a subPath, which the kubelet never refreshes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RevisionState:
    """The contents of `status.revision`."""

    number: int = 0
    digest: str
    program_digest: str = ""
    """Empty in a status that version 0.7 has written."""
    pod_digest: str = ""
    incarnation: int = 0
    """The first incarnation of this revision, or 0 for the job's first code."""
    is_pending: bool = False
    """See `Revision.is_pending`."""
    replaces_pods: bool = False
    """Whether the pods of earlier incarnations cannot run this revision."""
    earlier_source: str | None = None
    """The digest of the source before an update that has changed only `spec.revision`."""
    awaits_fix: bool = False
    """Whether the job was suspended during a hold and has not run since, so that a changed ConfigMap updates it."""

    def matches(self, code: CodeSpec) -> bool:
        """Return whether the spec still asks for the code of this revision."""
        return self.digest == code.digest and self.program_digest in ("", code.program_digest)


@dataclass(frozen=True, slots=True, kw_only=True)
class Hold:
    """The failure with which a job ends unless it is updated. See `hold`."""

    since: datetime
    reason: str
    message: str = ""


@dataclass(frozen=True, slots=True)
class OutputState:
    """One of `spec.outputs`, and whether it is stored and verified."""

    name: str
    storage_uri: str
    stored: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """The job's status, which contains all state that must survive a crash of the operator."""

    conditions: tuple[Condition, ...] = ()
    warnings: tuple[JobWarning, ...] = ()
    preflight: PreflightState | None = None
    """None if the next check has not begun, or the job has none."""
    preflight_time: datetime | None = None
    """When a check last began or ended."""
    remote_copy: str | None = None
    """Describes the newest verified copy in remote storage."""
    remote_recovery_time: datetime | None = None
    """When the last problem with remote storage ended."""
    restore_reason: str | None = None
    restore_message: str | None = None
    """Where the latest restore took the state from. Both are None if a warning says that."""
    state: str | None = None
    observed_generation: int | None = None
    incarnation: int = 0
    """The number of the current process group, or 0 before the first start. Each restart, resize or resume adds 1."""
    attempts: int = 0
    """The number of failures that have ever been charged to the budget."""
    charges: tuple[datetime, ...] = ()
    """The times of the failures that currently count against the budget."""
    charged_step: int = 0
    """The latest committed step at the time of the last charge."""
    without_progress: int = 0
    """The number of consecutive charged failures without training progress between them."""
    start_time: datetime | None = None
    first_run: datetime | None = None
    """When all members were running for the first time."""
    completion_time: datetime | None = None
    restart_after: datetime | None = None
    """The end of the restart back-off."""
    replacing: tuple[str, ...] = ()
    """The UIDs of pods whose failure is recorded and that the next reconciles delete."""
    occurrences: tuple[Occurrence, ...] = ()
    """The history of the faults that training has not got past yet. See `faults`."""
    replacement: Replacement | None = None
    tolerances: tuple[Tolerance, ...] = ()
    has_finite_trial: bool = False
    """See `Report.has_finite_trial`. A restarted program may skip that trial."""
    restart_safety: RestartSafety | None = None
    torchrun_fallback: TorchrunFallback | None = None
    rollbacks: tuple[Rollback, ...] = ()
    """The training calls whose incomplete states were given up, oldest first. See `rollback`."""
    repetition: Repetition | None = None
    """The steps that the ranks repeat a second time, or that have shown the job to be noisy."""
    members: tuple[int, ...] = ()
    """The worker index for each group rank. It is empty until the job is admitted."""
    finished: tuple[int, ...] = ()
    """The worker indices of members that have succeeded in this incarnation. Their pods may be removed."""
    lacks_reference: bool = False
    """Whether the pods of a job that has never run are refused because an object that they name does not exist."""
    standby_failures: StandbyFailures | None = None
    gang: GangStatus = GangStatus()
    workers: WorkerCounts = field(default_factory=WorkerCounts)
    progress: Progress | None = None
    first_spike_step: int | None = None
    """The first step of the warning `Loss`. None once a later training has begun, which cannot undo that step."""
    checkpoint: Checkpoint | None = None
    is_uploaded: bool | None = None
    """Whether `checkpoint` is known to be in the bucket of a job without a volume. None for other jobs."""
    stored_snapshot_step: int | None = None
    """The step of a snapshot that the agents have stored on the volume as they exited, unless `checkpoint` has it."""
    inherited_step: int | None = None
    """The step of the earlier job's checkpoint from which training resumed. Cleared by this job's first commit."""
    inherited_path: str | None = None
    """The path of that checkpoint on the volume."""
    lost_steps: int | None = None
    """The steps lost by a suspension, by a resize, or by the job's failure once all of its pods have exited."""
    resized_at_step: int | None = None
    """The last step before a resize, or before a command was suspended. Cleared when the next group passes it."""
    instrumentation: Instrumentation | None = None
    """The program's instrumentation while it trains. None until a rank has reported it."""
    image: ImageVersion | None = None
    source: SourceVersion | None = None
    """The version of `spec.source` that the job runs. None until an agent has reported it."""
    inputs: tuple[InputVersion, ...] = ()
    outputs: tuple[OutputState, ...] = ()
    """Empty until the program has finished. See `lifecycle.upload`."""
    revision: RevisionState | None = None
    hold: Hold | None = None
    runtime: Runtime | None = None
    """The job's copy of the runtime in `spec.runtimeRef`."""
    snapshot: SnapshotReport | None = None
    """The newest snapshot of the training state. None if the ranks take none."""
    snapshot_use: SnapshotUse | None = None
    """How this incarnation starts from a snapshot, or None if it expects none. See `source`."""
    training: Training | None = None
    """The furthest training in which a command has made a step, and so the one that a restart has to continue."""
    startup_seconds: float | None = None
    """How long the program took from its start to its first step, when that was last measured."""
    recoveries: int = 0
    last_recovery: Recovery | None = None
    earlier_recoveries: tuple[Recovery, ...] = ()
    """The recoveries before `last_recovery`, oldest first and with shortened texts."""
    checks: CheckResults = CheckResults()
    node_failures: tuple[NodeFailure, ...] = ()
    """Recent failures, oldest first. `node_health` turns them into node records."""
    waiver: Waiver | None = None
    goodput: GoodputLedger = field(default_factory=GoodputLedger)

    @property
    def last_started(self) -> int:
        """The current incarnation, or the one before a hold, in which no ranks start."""
        return self.incarnation - (self.hold is not None)

    @property
    def state_source(self) -> StateSource:
        """The source of the current incarnation, as `source.record_source` has recorded it."""
        if self.torchrun_fallback is not None:
            return StateSource.UNPROTECTED
        is_incomplete = self.last_recovery is not None and self.last_recovery.uses_plain_resume
        if self.snapshot_use is SnapshotUse.REJECTED:
            return StateSource.INCOMPLETE_CHECKPOINT if is_incomplete else StateSource.CHECKPOINT
        if is_incomplete:
            return StateSource.INCOMPLETE
        return StateSource.MEMORY if self.snapshot_use is SnapshotUse.EXPECTED else StateSource.NEWEST

    def find_tolerance(self, failure_class: FailureClass, location: str | None = None) -> Tolerance | None:
        """Return the entry of `tolerances` for a finding, or None."""
        return next((t for t in self.tolerances if t.failure_class is failure_class and t.location == location), None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """A parsed DistTrainJob."""

    namespace: str
    name: str
    uid: str
    generation: int
    created: datetime
    spec: Spec
    status: Status = field(default_factory=Status)
    has_unsupported_status: bool = False
    """Whether an operator with another format of the status has started the job, so that `status` is incomplete."""
    deleting: bool = False
    has_claim_finalizer: bool = False
    invalid: str | None = None
    """Why this operator cannot run the spec, for example because the CRD is older or newer."""
    has_invalid_pod: bool = False
    """Whether `invalid` is set because no pod can be built from the spec."""
    image: str = ""
    """The trainer's image, from the spec, its template or its runtime."""
    run: RunConfig = field(default_factory=RunConfig)
    """The part of the spec that the agent and the ranks need."""
    template: PodTemplate = field(default_factory=PodTemplate)
    """The runtime's template, `spec.template` and the short fields, merged."""
    code: CodeSpec | None = None
    """None if the spec is too large to be parsed."""
    spec_digest: bytes | None = None
    """Identifies the JSON of the spec, so that an unchanged one is not parsed again."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """The labels of the job that its pods inherit."""
    kueue_labels: Mapping[str, str] = field(default_factory=dict)
    """The few labels that say how Kueue should queue the job."""
    queue_annotations: Mapping[str, str] = field(default_factory=dict)
    """The annotations of the job that name a queue. They have no effect there."""
    main_metric: str = ""
    """The metric that the ranks report even if there are too many, from the annotation `labels.MAIN_METRIC`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentView:
    """The latest report and the connection state of a pod's agent."""

    report: Report
    connected: bool
    silent_seconds: float = 0.0
    """The time since the last frame from a disconnected agent, or 0 while it is connected."""
    known_seconds: float = inf
    """The time since the agent first connected to this operator process."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerExit:
    """How the trainer container terminated, or why it never ran."""

    exit_code: int
    reason: str = ""
    """The kubelet's reason, such as Completed, Error, OOMKilled, ContainerCannotRun or Evicted."""
    message: str = ""
    report: Report | None = None
    """The agent's final report, from the termination message."""
    init_container: str | None = None
    """The name of a failed init container. If set, the other fields describe that container."""
    exceeded_disk_limit: bool = False
    """Whether the kubelet evicted the pod for exceeding its ephemeral storage limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pod:
    """A worker pod, together with the state of its agent."""

    name: str
    uid: str
    index: int
    incarnation: int
    """The incarnation for which the pod was created. The pod can take part in later ones."""
    ip: str | None = None
    node: str | None = None
    excluded_nodes: tuple[str, ...] = ()
    """The nodes that the pod may not use, because they were unhealthy when it was created."""
    created: datetime | None = None
    barred_nodes: tuple[str, ...] = ()
    """See `CreatePod.barred`."""
    runtime_image: str = ""
    """The name of the image from which the pod has copied the runtime."""
    gang: str | None = None
    """The `GangScheduler` whose PodGroup the pod is in."""
    deleting: bool = False
    has_finalizers: bool = False
    has_rank_zero_label: bool = False
    grace_seconds: float = 0.0
    """The deletion grace period of a terminating pod."""
    deleting_seconds: float = 0.0
    """The time since the operator observed `deleting`."""
    exit: ContainerExit | None = None
    """Set if the trainer container has terminated or will never start."""
    exited_seconds: float = 0.0
    """The time since the operator observed `exit`."""
    outlives_trainer: bool = False
    """Whether the pod is still Running, and so occupies its resources, after the trainer container has exited.

    The kubelet needs about a second to update the phase, and an injected sidecar may run indefinitely.
    """
    is_stopping: bool = False
    """Whether `StopPod` has been applied to the pod."""
    scheduled_at: datetime | None = None
    running_seconds: float | None = None
    """The time since the operator observed the trainer container running."""
    lost: str | None = None
    """A message if the pod has been evicted or preempted, or if its node is gone."""
    disrupted: str | None = None
    """A message if an eviction or preemption has begun. The pod may still be saving a checkpoint."""
    node_at_fault: bool = False
    """Whether the pod is lost because its node is unreachable, rejected it, or has not completed its deletion."""
    device_fault: str | None = None
    """A message if Kubernetes reports one of the trainer's devices as unhealthy."""
    waiting: PodWait | None = None
    """Set while the container cannot start."""
    waiting_seconds: float = 0.0
    """For how long the pod is known to have been unable to start."""
    lacks_sandbox: bool = False
    """Whether the kubelet has yet to mount the pod's volumes or to set up its network, and gives no reason."""
    pending_claim_template: str | None = None
    """A ResourceClaimTemplate from which the pod's device claim has not been created yet."""
    image_digest: str | None = ""
    """None until the kubelet reports the trainer container's start. Empty if it reports no digest."""
    has_registry_digest: bool = False
    """Whether the image can be pulled by `image_digest` from the repository that the pod names."""
    has_local_image_id: bool = False
    """Whether `image_digest` is the image's ID, because the node knows the image from no repository at all."""
    is_image_pinned: bool = False
    """Whether the pod names its image by digest."""
    former_job_uid: str | None = None
    """The job for which the pod was created, if the pod has no owner any more."""
    is_restoring_volumes: bool = False
    """Whether a backup tool has yet to fill the pod's volumes."""
    revision: int = 0
    """The value of the annotation `labels.REVISION`."""
    ca_hash: int | None = None
    """The `hash` of the CA that the pod trusts, or None if the pod cannot be given another."""
    agent: AgentView | None = None
    foreign: bool = False
    """Whether the pod has the job's label or a worker's name but is not one of the job's workers."""

    def describe(self) -> str:
        """Return the name and the node, for messages."""
        return f"{self.name} (node {self.node})" if self.node else self.name

    @property
    def is_dead(self) -> bool:
        """Whether the container exited with an error, or the pod was lost before an exit was observed."""
        return self.exit.exit_code != 0 if self.exit is not None else self.lost is not None

    @property
    def report(self) -> Report | None:
        """The agent's latest report. The termination message lacks details, so it counts only if it is newer."""
        streamed = self.agent.report if self.agent is not None else None
        if self.exit is None or (final := self.exit.report) is None:
            return streamed
        if streamed is None or final.state not in (AgentState.FAILED, AgentState.FINISHED):
            return final
        if (streamed.incarnation, streamed.state) != (final.incarnation, final.state):
            return final
        return streamed


@dataclass(frozen=True, slots=True, kw_only=True)
class Claim:
    """The observed checkpoint PersistentVolumeClaim."""

    name: str
    phase: str = "Bound"
    access_modes: tuple[str, ...] = ()
    capacity_bytes: int | None = None
    is_expandable: bool = False
    """Whether it was created for this job, is not being resized, and has not refused an expansion recently."""
    has_deletion_label: bool = False
    deleting: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedJob:
    """Everything that one reconcile has observed about a job."""

    job: Job
    pods: tuple[Pod, ...] = ()
    claim: Claim | None = None
    """None if the claim does not exist or the job needs none."""
    runtime: Runtime | RuntimeProblem | None = None
    """The current state of the job's runtime. It is read only if `runtime.is_needed`."""
    service_exists: bool = False
    queue: QueueState | None = None
    """None if the job has nothing to do with Kueue, or runs without a cluster."""
    ignored_queue: str | None = None
    """A message about a queue that the job names in the wrong place."""
    pod_create_error: str | None = None
    """Why the API server last rejected a worker pod, for example a quota, an admission policy or an invalid field."""
    pod_refusal: PodRefusal | None = None
    """The meaning of `pod_create_error`, unless a later attempt may simply succeed."""
    claim_create_error: str | None = None
    """Why the API server last rejected the claim."""
    node_history: NodeHistory = field(default_factory=NodeHistory)
    gang: GangPolicy = GangPolicy()
    scale_ups: Mapping[str, datetime] = field(default_factory=dict)
    """When an autoscaler first announced a node, by pod UID. It is read only when the job would stop waiting."""
    trusted_nodes: frozenset[str] = frozenset()
    """Nodes that the administrator has exempted from being avoided."""
    unhealthy_nodes: Mapping[str, NodeProblem] = field(default_factory=dict)
    """The nodes that have a configured condition or taint."""
    not_ready_nodes: frozenset[str] = frozenset()
    """The nodes whose Ready condition is not True."""
    reachable_seconds: float = inf
    """For how long at least one agent, of any job, has been connected to the operator."""
    accepting_seconds: float = inf
    """For how long the operator has reviewed the tokens of new agents without an error or a delay."""
    node_sizes: tuple[Amounts, ...] = ()
    """The allocatable resources of each node. It is empty if the operator does not watch nodes."""
    is_local: bool = False
    """Whether the job runs under `disttrain run --local`, which changes only the advice in messages."""
    max_hold: timedelta = timedelta(0)
    """The administrator's limit on the time for which a job waits for an update."""
    max_claim_bytes: int = 0
    """The size up to which claims are expanded."""
    steps_per_second: float = 0.0
    """The recent training speed, or 0 if it is unknown."""
    never_seen: frozenset[int] = frozenset()
    """The worker indices of members for which this operator process has not seen any pod."""
