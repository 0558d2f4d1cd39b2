"""The messages between the operator and an agent.

An agent sends `Report`s to the operator and receives `Assignment`s, one JSON object per WebSocket text frame. Both are
level-based: a report is the agent's complete current state, and an assignment is the complete desired state of its pod.
Lost, duplicated, late or reordered messages are therefore harmless.

Receivers ignore unknown keys, so that the operator and the pods can have different versions.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, fields, replace
from typing import Any

from disttrain_contract.artifacts import InputVersion
from disttrain_contract.compat import StrEnum
from disttrain_contract.decode import build, parse_object
from disttrain_contract.env import PipConfig, SourceConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.input_wait import InputWait
from disttrain_contract.messages import (
    Checkpoint,
    CheckpointProblem,
    Failure,
    FileWarning,
    Finding,
    Instrumentation,
    Progress,
    RecoveryReport,
    RemoteCopy,
    Restore,
)
from disttrain_contract.preflight import PreflightReport, PreflightRequest
from disttrain_contract.rollback import RestoreRules
from disttrain_contract.stall import PauseDiagnostics, Stall
from disttrain_contract.state_source import StateSource
from disttrain_contract.step_times import RankTimes

VERSION = 3
"""An agent of a lower version does not read `Membership.source`, and always takes the newest state."""


class AgentState(StrEnum):
    """The combined state of the ranks of a pod."""

    IDLE = "idle"
    RUNNING = "running"
    FAILED = "failed"
    FINISHED = "finished"
    STOPPED = "stopped"


@dataclass(frozen=True, slots=True, kw_only=True)
class LaunchState:
    """How far the command of a pod has come, counted in the launchers (such as torchrun) that it calls in turn."""

    completed: int = 0
    """The number of launchers whose ranks have finished in this pod."""
    is_active: bool = False
    """The command is inside the next launcher, so that its ranks can be started again without the command."""
    is_waiting: bool = False
    """The last completed launcher returns once `Assignment.finished_launches` has reached `completed`."""
    must_rerun: bool = False
    """Without a snapshot, the command has to start again from the beginning, and not only its ranks."""
    processes: int = 1
    """The number of ranks in the pod, which a launcher may have chosen."""
    is_joining: bool = False
    """A process waits in `init_process_group` for the job's group."""
    has_absent_rank: bool = False
    """A rank has exited successfully without ever joining that group."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Preparation:
    """An agent's work to put the job's source, packages and inputs on the volume, or to get its caches or outputs."""

    activity: str = ""
    """Empty while it waits for another pod to do the work."""
    is_blocked: bool = False
    """It waits for something that the user has to provide, such as a ConfigMap, a Secret or access to a bucket."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceVersion:
    """The version of `spec.source` that a job runs."""

    digest: str
    commit: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Interval:
    """A period within an `Activity`. It has no end while it lasts."""

    start: float
    end: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Activity:
    """When a pod trained, in seconds since the start of its ranks. A change of these times alone causes no report."""

    seconds: float
    """The time of the report."""
    first_step: float | None = None
    """When the latest training first reported its progress."""
    last_step: float | None = None
    """When a rank last completed a step. None if a further step would not cause a new report."""
    stalls: tuple[Interval, ...] = ()
    """The periods in which the ranks of a script were stalled."""


class TransferAction(StrEnum):
    """An agent's action to save the snapshot of a pod that is replaced."""

    OFFER = "Offer"
    """The old pod lets the job's other pods copy its memory."""
    STORE = "Store"
    """It also stores the snapshot on the volume."""
    COPY = "Copy"
    """The successor copies the memory, and uses the copy when it becomes a member."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotTransfer:
    """The request for a `TransferAction`. It is carried out once the pod's ranks have ended."""

    action: TransferAction
    key: str
    """Identifies the old pod and the incarnation."""
    host: str
    """The address of the old pod."""
    port: int = 0
    """For a copy, the old pod's `Report.snapshot_port`."""
    secret: str = field(default="", repr=False)
    """See `Membership.secret`."""


class TransferState(StrEnum):
    """How far an agent has come in copying or storing a snapshot."""

    RUNNING = "Running"
    COMPLETE = "Complete"
    FAILED = "Failed"


@dataclass(frozen=True, slots=True, kw_only=True)
class TransferResult:
    """The answer to the `SnapshotTransfer` with this key."""

    key: str
    state: TransferState


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The complete current state of one pod, sent by its agent to the operator."""

    incarnation: int
    """The newest accepted incarnation, or 0 before the first. While older ranks are being stopped, it is theirs."""
    state: AgentState
    processes: int = 1
    progress: Progress | None = None
    checkpoint: Checkpoint | None = None
    checkpoint_problem: CheckpointProblem | None = None
    remote_copy: RemoteCopy | None = None
    uploaded_digest: str = ""
    """The last uploaded checkpoint, if a problem with the pod's other files has taken its place in `remote_copy`."""
    file_warning: FileWarning | None = None
    previous_step: int = 0
    """The last step that a rank of the pod completed in the previous incarnation, or 0 if that is unknown."""
    activity: Activity | None = None
    """None until the ranks of this incarnation are started."""
    restore: Restore | None = None
    recovery: RecoveryReport | None = None
    failure: Failure | None = None
    stall: Stall | None = None
    """Set if one rank of the pod is hung or all have stalled. It describes the rank that is most likely the cause."""
    pause: Stall | None = None
    """Like `stall`, but set after a few seconds and kept after a failure. It causes no restart by itself."""
    pause_diagnostics: PauseDiagnostics | None = None
    """Set during a pause if a collective is pending or a peer does not answer."""
    waiting: bool | None = None
    """Whether all ranks of the pod have been waiting for other ranks for a while. None if that is not visible."""
    live_peers: tuple[str, ...] = ()
    """The UIDs of the pods that have just told this one that they are healthy, but cannot reach the operator."""
    is_idle: bool = False
    """Whether no rank of the pod has computed or waited for a disk for a while."""
    transfer_seconds: int = 0
    """How long ranks of the pod have made progress in downloading, sending, saving or loading in this incarnation.

    The time for which the volume has hung is included, because it must extend the same time limits.
    """
    is_volume_hanging: bool = False
    """Whether the job's volume does not respond in this pod."""
    terminating: bool = False
    """The pod was asked to stop while its ranks were running. They get the grace period, and then the agent exits."""
    holds_sigterm: bool = False
    """The agent has received SIGTERM but not passed it on. It expects `Assignment.handover_seconds` or `stop`."""
    is_importing: bool = False
    """The fork server is starting, so a group would have to wait for this pod."""
    instrumentation: Instrumentation | None = None
    """The latest message of the lowest local rank that has sent one."""
    has_snapshot: bool = False
    """Whether the agent's memory holds a part of a snapshot. Only the next ranks can tell whether that is complete."""
    stored_step: int = 0
    """In the final report, the step of a snapshot that this pod has found to be complete on the volume, or 0."""
    finding: Finding | None = None
    has_finite_trial: bool = False
    """Whether the program is a sweep, of which a trial has ended with finite weights. See `Trials`."""
    rank_times: tuple[RankTimes, ...] = ()
    """Set only for a script that is only observed."""
    input_wait: InputWait | None = None
    """Set while a rank of the pod waits for its data for much of its steps."""
    launch: LaunchState | None = None
    """None for a task, and for a command without instrumentation."""
    device_fault: str | None = None
    """Set if the driver says that one of the pod's GPUs is faulty, and the ranks have made no step since then."""
    preparation: Preparation | None = None
    """Set until the job's source and packages are ready. Such a pod cannot take an assignment."""
    inputs: tuple[InputVersion, ...] = ()
    source: SourceVersion | None = None
    revision: int = 0
    """The `Revision.number` to which `source` belongs."""
    has_new_source: bool = False
    """Whether the ConfigMap of `spec.source` has changed since the agent last used it."""
    port_block: int | None = None
    """The first of the ports that a pod with host networking has reserved on its node."""
    snapshot_port: int | None = None
    """The port on which the agent offers its memory to a successor."""
    transfer: TransferResult | None = None
    preflight: PreflightReport | None = None
    runtime_digest: str = ""
    """Identifies the pod's build of the runtime. It is empty during the preparation and in a termination message."""
    version: int = VERSION


@dataclass(frozen=True, slots=True, kw_only=True)
class Revision:
    """The code of a job that has been updated. It takes the place of the same fields in the pod's `RunConfig`."""

    number: int
    """The number of updates so far."""
    command: tuple[str, ...] = ()
    args: tuple[str, ...] = ()
    source: SourceConfig | None = None
    pip: PipConfig | None = None
    is_pending: bool = False
    """Whether this code has yet to make a step. Its ranks then fail instead of starting over."""
    awaits_mounts: bool = False
    """Whether the pod mounts a ConfigMap, which is out of date until `paths.REVISION_FILE` has reached `number`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Membership:
    """The size and rendezvous address of the group of one incarnation."""

    incarnation: int
    workers: int
    processes_per_worker: int
    master_addr: str
    master_port: int
    image_digest: str = ""
    """Digest of the image in rank zero's pod, for the run record. Empty if it is unknown or not needed."""
    completed_launches: int = 0
    """The number of launchers in the command that precede the one whose ranks form this group."""
    source: StateSource = StateSource.NEWEST
    rules: RestoreRules = field(default_factory=RestoreRules)
    damaged_step: int = 0
    """The step of the `Finding` whose steps the ranks repeat, or 0. They then look for the rank on which a NaN begins,
    and trust neither the earlier losses nor the script's own saves up to that step."""
    desired_workers: int = 0
    """The value of `spec.workers`, which exceeds `workers` while an elastic job has shrunk."""
    allows_batch_change: bool = False
    """Whether a script may continue with another global batch after its number of ranks has changed."""
    was_oom_killed: bool = False
    """Whether the job's recorded failures include an OOM kill. Its ranks then take no snapshots."""
    revision: Revision | None = None
    """None until the job's first update."""
    secret: str = field(default="", repr=False)
    """The job's secret, which a rank must prove before it is sent any state. The planner leaves it empty."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """The complete desired state of one pod, sent by the operator to its agent."""

    job_uid: str
    incarnation: int
    """The job's current incarnation. Ranks of an older incarnation are stopped immediately."""
    membership: Membership | None = None
    """None while the group is incomplete, in which case the agent waits."""
    stop: str | None = None
    """If set, the agent lets its ranks save a checkpoint, stops them and exits. The value is the reason."""
    group_rank: int | None = None
    """The pod's position in the group. None if it equals the worker index, or if the pod is not a member."""
    planned: bool = False
    """The previous incarnation ended in an orderly way (a resize, an eviction): its ranks get the grace period."""
    stop_ranks: bool = False
    """Another pod is terminating: stop the ranks with the full grace period, then wait for the next incarnation."""
    is_held: bool = False
    """The job waits for an update, so the agent stores its snapshot in case the pod is lost meanwhile."""
    handover_seconds: int = 0
    """How long the ranks keep training after the agent's SIGTERM, because their replacement is starting."""
    finished_launches: int = 0
    """The number of launchers whose ranks have finished in all pods, and which may therefore return."""
    peers: tuple[str, ...] = ()
    """With a membership, the addresses that the agent probes during a pause: the first pod and both neighbors."""
    tolerated: tuple[FailureClass, ...] = ()
    """The classes of `Finding` with which the ranks continue. They add up within an incarnation."""
    tolerates_harmless: bool = False
    """Whether they also continue with a finding that `may_be_harmless`, for the rest of the incarnation."""
    preflight: PreflightRequest | None = None
    """A round of `spec.preflight` to run while the pod waits for its group."""
    transfer: SnapshotTransfer | None = None
    version: int = VERSION


def encode(message: Report | Assignment) -> str:
    """Encode a message as one WebSocket text frame."""
    return json.dumps(message, separators=(",", ":"), default=_get_fields)


def _get_fields(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass. `asdict` copies every value, which is too slow for a thousand assignments."""
    return {f.name: getattr(value, f.name) for f in fields(value)}


def decode_assignment(text: str | bytes) -> Assignment:
    """Decode an assignment. Raises ValueError if it is malformed."""
    return build(Assignment, parse_object(text))


def strip_ages(report: Report) -> Report:
    """Return the report without the times that change continuously, and that its receiver can compute."""
    return replace(
        report,
        activity=None,
        failure=report.failure and replace(report.failure, seconds_ago=0.0),
        pause_diagnostics=report.pause_diagnostics and replace(report.pause_diagnostics, seconds=0.0),
    )
