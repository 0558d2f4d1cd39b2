"""Messages between the operator and an agent, and between an agent and its ranks.

An agent sends `Report`s to the operator and receives `Assignment`s, one JSON object per WebSocket text frame. Both are
level-based: a report is the agent's complete current state, and an assignment is the complete desired state of its pod.
Lost, duplicated, late or reordered messages are therefore harmless.

A rank sends `RankEvent`s to its agent, one JSON object per line on a socket.

Receivers ignore unknown keys, so that the operator and the trainer image can have different versions.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any

from disttrain_contract.compat import StrEnum
from disttrain_contract.decode import build, parse_object
from disttrain_contract.env import SourceConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.input_wait import InputWait, truncate_input_wait
from disttrain_contract.preflight import MAX_ROUNDS, PreflightReport, PreflightRequest
from disttrain_contract.rollback import IncompleteState, Repetition, RestoreRules
from disttrain_contract.stall import PauseDiagnostics, Stall
from disttrain_contract.step_times import MAX_SHOWN_RANKS, RankTimes, StepTimes, Straggler

VERSION = 2
MAX_MESSAGE_BYTES = 64 * 1024
"""A typical report has about 1 KB. The operator closes the stream on a message that exceeds this limit."""
MAX_ASSIGNMENT_BYTES = 512 * 1024
"""An assignment may contain a `Revision`, whose command is limited only by the size of a spec."""
MAX_TRACEBACK = 6000
MAX_TEXT = 1000
"""Length limit for other strings, such as a condition message, a path or a digest."""
MAX_AGENT_ERROR = 300
"""An error of the agent itself. It must leave room for a rank's traceback in the termination message."""
MAX_METRICS = 32
"""Limit on the metrics in one report, which keeps the job status small."""
MAX_METRIC_NAME = 64
MAX_DIGEST = 128
MAX_SKIPPED = 8
"""Limit on the skipped checkpoints that a restore reports, newest first."""
MAX_FINDINGS = 16
"""Limit on each list of a `RecoveryReport`."""
MAX_FINDING = 300
"""Length limit for an entry of such a list."""
MAX_LOSSES = 8
"""Limit on the entries of `Instrumentation.not_recoverable`. All of them fit into the message of a condition."""
MAX_LOSS = 500
"""Length limit for such an entry, which ends with a fix."""
MAX_SUSPECTS = 16
"""Limit on the ranks of a `Finding`."""
MAX_STALLS = 4
"""Limit on the stalls of an `Activity`, which keeps the newest."""

HEARTBEAT_SECONDS = 2.0
LEASE_SECONDS = 6.0
"""Three heartbeat intervals, because a busy node can miss one heartbeat."""
EVAL_LOSS = "evalLoss"
"""The name of the metric that every evaluation reports."""
EVAL_LOSS_NAMES = (EVAL_LOSS, "eval_loss", "val_loss", "eval/loss", "val/loss")
"""The names of the evaluation loss: that of a task, that of Trainer, and the usual ones in Lightning and in loops."""
MAX_LIVE_PEERS = 32
"""Limit on `Report.live_peers`."""
PROGRESS_SECONDS = 1.0
REASSIGN_WAIT_SECONDS = 60.0
"""How long an agent with a failed rank waits for a newer incarnation before it exits.

The time that another pod may need to save and stop is added to this. Only time during which the agent is connected to
an operator counts.
"""
SECONDARY_FAILURE_DELAY_SECONDS = 1.0
"""How long a secondary failure is withheld while other ranks of the pod or the group have not reported.

The failure of the first rank is known within milliseconds. However, its peers notice the closed connections even
earlier, and the reports of two agents can arrive in either order.
"""


class AgentState(StrEnum):
    """The combined state of the ranks of a pod."""

    IDLE = "idle"
    RUNNING = "running"
    FAILED = "failed"
    FINISHED = "finished"
    STOPPED = "stopped"


UNCHANGED_STEPS_THRESHOLD = 100
"""The number of steps without any parameter change after which training is reported as not learning.

A few such steps are normal: learning rate warm-up starts at 0, and finding a loss scale takes about 15 steps.
"""
FIRST_STEPS = 8
"""A script's NaN that returns within this many steps is the program's, as from a rate that is too high."""
MIN_STEPS_BEFORE_SPIKE = 20
"""The number of losses that the ranks must have seen since their start to report a `LossSpike`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LossSpike:
    """A step whose mean loss was far above the losses of the steps before it."""

    step: int
    loss: float
    recent_maximum: float
    checkpoint_step: int | None = None
    """The last checkpoint before it, if the volume or the pod of rank zero has one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlyTermination:
    """The reason why training finished successfully before its last step."""

    reason: str
    """TargetEpsilonReached or EarlyStop."""
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class BestMetric:
    """The best value of `spec.evaluation.metric` so far, and the step at which it was measured."""

    metric: str
    value: float
    step: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotReport:
    """The last complete snapshot, and the cost of snapshots. Exactly one of the intervals is set."""

    step: int
    every_steps: int | None = None
    every_seconds: float | None = None
    pause_seconds: float
    """The training time that one costs, including the steps that it slows down."""
    transfer_seconds: float | None = None
    """How much longer it takes to be copied and to reach the buddies, while training goes on."""
    blocking_reason: str | None = None
    """Why training waits for the whole copy, or None if that runs in the background."""
    bytes: int
    """The size of the state of rank zero in it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StrategyReport:
    """The method with which a script's replicas communicate. `ScriptStrategyStatus` describes the fields."""

    method: str
    sent_bytes_per_step: int
    saved_bytes_per_step: int
    message: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """Training progress, as reported by rank zero."""

    step: int
    saved_step: int | None = None
    """The last step that a script has saved with its own code or has resumed from, if that is known."""
    total_steps: int | None = None
    epoch: int | None = None
    loss: float | None = None
    steps_per_second: float | None = None
    """Measured by the agent between two reports, unless the rank has measured it."""
    samples_per_second: float | None = None
    metrics: Mapping[str, float] = field(default_factory=dict)
    omitted_metrics: int | None = None
    """The number of further metrics, for which `metrics` has no room."""
    step_times: tuple[StepTimes, ...] = ()
    straggler: Straggler | None = None
    is_balanced: bool = False
    """Whether these processes have been compared for long enough to say that none of them is a straggler."""
    verified_step: int = 0
    """The last step after which these processes have checked their state without a `Finding`."""
    has_equal_replicas: bool = False
    """Whether these processes have compared their replicas, and the last comparison has found no difference."""
    unchanged_since: int | None = None
    """The step since which the parameters are bitwise unchanged. Set after UNCHANGED_STEPS_THRESHOLD steps."""
    parameters_changed: bool = False
    """Whether the parameters have been observed to change since the group was formed."""
    loss_spike: LossSpike | None = None
    """The latest spike that these processes have seen."""
    best: BestMetric | None = None
    evaluated: bool = False
    """Whether `metrics` comes from an evaluation since the last restart. If so, a missing metric was not finite."""
    ended: EarlyTermination | None = None
    snapshot: SnapshotReport | None = None
    strategy: StrategyReport | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LoggedMetrics:
    """The values that rank zero has logged at one step. They go into the job's history, and not to the operator."""

    step: int
    values: Mapping[str, float]
    is_evaluation: bool = False
    non_finite: Mapping[str, str] = field(default_factory=dict)
    """The values that JSON cannot hold, as "NaN", "inf" or "-inf"."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint:
    """A committed checkpoint, which means that its manifest exists and is valid."""

    step: int
    digest: str
    path: str
    incarnation: int
    time: str
    """Commit time in RFC 3339 format, from the pod's clock. For display only; no decision depends on it."""
    bytes: int = 0
    seconds: float = 0.0
    stalled_seconds: float = 0.0
    """Total time for which checkpoints have blocked training in this incarnation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointProblem:
    """A failed attempt to save a checkpoint. Training continues."""

    step: int
    reason: str
    """DiskFull, ReadOnly, IOError, NotVerified or `RESULT_NOT_STORED`."""
    message: str
    needed_bytes: int = 0
    """For DiskFull, an estimate of the volume size that the job needs, or 0 if there is none."""


RESULT_NOT_STORED = "ResultNotStored"
"""The reason of a `CheckpointProblem` after the last step of a script that has not saved its result itself either."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteCopy:
    """The result of copying a committed checkpoint to remote storage.

    A failure at step 0 means that the start waits for the store. A message without a reason is a retention problem.
    """

    step: int
    url: str
    digest: str = ""
    reason: str = ""
    """Empty if the copy was verified. Otherwise RemoteDenied, RemoteUnreachable, RemoteFenced, MirrorDied, etc."""
    message: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class FileWarning:
    """Why the result of a job without a volume can differ from that with a shared directory."""

    reason: str
    message: str


OUTPUTS_CONFLICT, OUTPUTS_ROLLED_BACK = LOST_OUTPUT_REASONS = ("OutputsConflict", "OutputsRolledBack")
"""The reasons of a `FileWarning` about a result that is known to differ. Only a pod that has finished reports them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trials:
    """The separate trainings that one process of a rank has begun, as in a sweep. Only the agent receives this."""

    script: str
    """See `Training.script`."""
    pid: int
    count: int
    """With `spec.independentWorkers`, each other rank counts as one too."""
    has_finite: bool = False
    """Whether one of them has ended with finite weights."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    """Identifies a part of a command that counts its steps from 0: a script's own loop, or a `train()` or `fit()` call.

    A restarted command may skip finished parts or change its arguments, so neither `key` nor `position` is enough.
    """

    script: str
    """The file name of the script."""
    key: str
    """The number of the call's checkpoint directory, or else a hash of the script's arguments."""
    launcher: int = 0
    """The number of launchers that the command had completed. The agent sets it."""
    index: int = 0
    """The number of trainings since that launcher or the command began. The agent sets it."""

    @property
    def position(self) -> tuple[int, int]:
        """Its place in the order of the command."""
        return self.launcher, self.index

    @property
    def is_loop(self) -> bool:
        """Whether it is a script's own loop, which is only observed."""
        return self.key.startswith("loop-")


@dataclass(frozen=True, slots=True, kw_only=True)
class Restore:
    """The state from which an incarnation, or the latest training of its command, started."""

    step: int
    source: str
    """Where the state came from.

    One of `memory` (a snapshot), `volume`, `remote` (remote storage), `script` (the program's own resume code) or
    `none` (a fresh start). With `unknown`, the program has loaded something whose step cannot be told. `step` is then
    0, and `Progress.step` counts from this start.
    """
    digest: str = ""
    skipped: tuple[str, ...] = ()
    """One message for each newer checkpoint that failed verification."""
    kept: str = ""
    """A sentence on where a script's saves of later steps are kept, if it has any."""
    inherited_path: str = ""
    """The checkpoint's path on the volume, if an earlier job wrote it."""
    archive_path: str = ""
    """Where `resume: Never` moved the previous run."""
    call: int = 0
    """The number of the script's `train()` or `fit()` call, each of which counts steps from 0. 0 if it is unknown."""
    is_stored_snapshot: bool = False
    """Whether the state on the volume is a snapshot, and not a checkpoint."""
    is_earlier_call: bool = False
    """Whether the call had finished, and the state of a later one is in memory."""
    training: Training | None = None
    """None for a task."""
    checkpoint: Checkpoint | None = field(default=None, compare=False)
    """The checkpoint, if this job wrote it to its volume. A pod that was lost may never have reported its commit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryReport:
    """The results of all ranks' checks after a restore.

    Rank zero sends it when every rank has made a step or has found none left to make, and again with later results.
    """

    step: int
    """The step that was restored."""
    checked: tuple[str, ...] = ()
    """The state that equals the state before the failure on every rank, such as "optimizer state"."""
    not_restored: tuple[str, ...] = ()
    """The state that differs from an undisturbed run."""
    unchecked: tuple[str, ...] = ()
    """The state that could not be compared."""
    is_comparing: bool = False
    """Whether a report on the repeated steps will follow."""
    repeated_steps: int = 0
    """How many repeated steps had the same losses as before, or 0 if they are too few to confirm anything."""
    rounding: float = 0.0
    """The largest relative difference in these steps."""
    doubt: str = ""
    """Describes the first repeated step that was only close, which may be rounding or lost state."""
    difference: str = ""
    """Describes the first repeated step that differed beyond the tolerance."""
    is_noisy: bool = False
    """Whether a second repetition has shown that this is noise."""


RESIZED = "the steps after a resize"
"""An entry of `RecoveryReport.unchecked`: another number of ranks has continued with the same global batch."""
REGISTER_STATE_FIX = (
    "Find the state or the source of randomness that this step depends on, and pass it to "
    "disttrain_runtime.register_state()"
)


def merge_findings(*lists: tuple[str, ...]) -> tuple[str, ...]:
    """Join lists of a `RecoveryReport` without duplicates, and truncate the result to their limits."""
    return tuple(dict.fromkeys(text[:MAX_FINDING] for texts in lists for text in texts))[:MAX_FINDINGS]


class RecoveryMode(StrEnum):
    """From where the ranks continue after a failure. A recovery tries these methods in this order."""

    MEMORY = "Memory"
    """They restart, and load the newest snapshot from the memory of the pods."""
    CHECKPOINT = "Checkpoint"
    """They restart, and the runtime restores the newest verified checkpoint."""
    RESTART = "Restart"
    """They restart, and the program resumes with its own code, if it has any."""

    @classmethod
    def _missing_(cls, value: object) -> RecoveryMode | None:  # type: ignore[explicit-override]  # standard library only
        """Map the mode of another version to CHECKPOINT, which relies on no snapshot."""
        return cls.CHECKPOINT if isinstance(value, str) else None


@dataclass(frozen=True, slots=True, kw_only=True)
class UnevenSteps:
    """A rank is still in a training loop that another one has left. That explains it if they then hang or fail."""

    step: int
    """The steps that this rank had completed when it learned of that."""
    message: str
    """A clause that names the rank that has left."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Instrumentation:
    """How the runtime is attached to a rank's program. A rank sends it again whenever it changes."""

    integration: str
    """Task, Trainer, Lightning, Loop, or Script for a program that is only observed."""
    recovery: RecoveryMode
    message: str = ""
    """Which features are off and why, such as an old torch version or FSDP. Empty if there is nothing to say."""
    can_resize: bool = True
    """Whether a snapshot can also continue in a group of another size."""
    fixed_workers: int | None = None
    """The number of workers, if no other number can load the program's checkpoints, as with DeepSpeed ZeRO."""
    worker_counts: tuple[int, ...] | None = None
    """The numbers of workers with which the training keeps its global batch, or None if that is not known."""
    size_limit: str = ""
    """A clause that says why other numbers do not."""
    awaits_workers: bool = False
    """Whether the ranks wait for a new group with `spec.workers`, because they would begin a training without it."""
    not_recoverable: tuple[str, ...] | None = None
    """What a recovery would not restore, each with its fix, or None until the ranks have tested their state."""
    is_incomplete: bool = False
    """Whether `not_recoverable` has a loss with which the job would not continue from its newest state."""
    is_unprotected: bool = False
    """Whether the program has trained outside any protected loop since the last such loop began."""
    restart_obstacle: str = ""
    """A clause that says why the program's set-up or data may not be repeatable, or an empty string."""
    own_resume_step: int = 0
    """The step of a save from this training that the script has asked to continue from, or 0."""
    reads_own_files: bool = False
    """Whether the set-up may depend on a file that the script has written while an earlier start trained."""
    uneven_steps: UnevenSteps | None = None


def merge_not_recoverable(reported: Iterable[Instrumentation]) -> tuple[str, ...] | None:
    """Join the ranks' lists of unrecoverable state, without duplicates and within the limits.

    Return None if none has tested it.
    """
    tested = [attached.not_recoverable for attached in reported if attached.not_recoverable is not None]
    return tuple(dict.fromkeys(text[:MAX_LOSS] for texts in tested for text in texts))[:MAX_LOSSES] if tested else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """Damage that the ranks have found in their training state. The planner decides the response."""

    failure_class: FailureClass
    """NON_FINITE or DIVERGENCE."""
    step: int
    """The number of completed steps. The state is not checked after every step."""
    verified_step: int = 0
    """The last step after which the state was known to be intact, which may be the restored one."""
    ranks: tuple[int, ...] = ()
    """Up to `MAX_SUSPECTS` ranks on which it began. Empty if that is unknown, or if it began on all ranks."""
    is_ambiguous: bool = False
    """Whether only one of `ranks` is the cause, as when two replicas differ."""
    message: str
    is_waiting: bool = False
    """Whether the ranks have an intact state to return to, and wait for a restart or for `Assignment.tolerated`."""
    may_be_harmless: bool = False
    """Whether a NON_FINITE finding is only about infinite weights or the optimizer state."""
    follows_rising_loss: bool = False
    """Whether the mean loss was diverging before a NON_FINITE finding."""
    is_resolved: bool = False
    """Set by a rank whose state is intact again. The agent then drops the finding, so no report has this set."""

    @property
    def order(self) -> tuple[bool, bool, bool, int]:
        """Sorts first the finding for which ranks wait, then NaN, then differing replicas, each by its step."""
        return not self.is_waiting, self.may_be_harmless, self.failure_class is not FailureClass.NON_FINITE, self.step


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """The first rank failure in this pod and incarnation."""

    rank: int
    local_rank: int
    exit_code: int
    failure_class: FailureClass
    message: str
    """One line: the last line of the traceback, or the reason why the process was killed."""
    traceback: str = ""
    step: int | None = None
    seconds_ago: float = 0.0
    """Age of the failure when the report was sent. An age avoids comparing the clocks of two machines."""
    fenced_by: int | None = None
    """Set if the rank was fenced: the newer incarnation of this job that owns the checkpoint volume."""
    has_lost_position: bool = False
    """Whether the state is intact, but a script's loop cannot return to the position at which it was saved."""
    incomplete: IncompleteState | None = None
    """Set if training must not continue from the restored state."""
    repetition: Repetition | None = None
    """Set if the ranks have ended in order to repeat their steps a second time."""
    is_oom_kill: bool = False
    """Whether the kernel killed a process for lack of memory. A full GPU has the same failure class."""
    is_inconclusive: bool = False
    """Whether different or passing problems give the same message, as with a bare exit code or a lack of processes."""
    ended_rank: int | None = None
    """Another rank of the pod whose program had already ended by itself, without an exception."""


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
    """An agent's work to put the job's source and packages on the volume, or to get its caches from there."""

    activity: str = ""
    """Empty while it waits for another pod to do the work."""
    is_blocked: bool = False
    """It waits for a ConfigMap or a Secret that the user has to create."""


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
    fork_server_error: str | None = None
    """Why this pod cannot fork ranks at the moment, which makes its restarts slow."""
    preparation: Preparation | None = None
    """Set until the job's source and packages are ready. Such a pod cannot take an assignment."""
    source: SourceVersion | None = None
    revision: int | None = None
    """The `Revision.number` to which `source` belongs. None if the agent cannot take an update, as in 0.6.0."""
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
    expects_snapshot: bool = False
    """The ranks should find a snapshot, so the command need not start again."""
    completed_launches: int = 0
    """The number of launchers in the command that precede the one whose ranks form this group."""
    rejects_snapshot: bool = False
    """Whether the snapshot has been given up, so that it is dropped from memory and skipped on the volume."""
    uses_plain_resume: bool = False
    """Whether the ranks leave resuming to the framework or the script, or else start the interrupted epoch again."""
    rules: RestoreRules = field(default_factory=RestoreRules)
    skips_restore: bool = False
    """Whether the ranks run without the feature `recovery`, and so start as they would under torchrun."""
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


class RankEvent(StrEnum):
    """The types of message that a rank sends to its agent."""

    PROGRESS = "progress"
    METRICS = "metrics"
    CHECKPOINT = "checkpoint"
    CHECKPOINT_PROBLEM = "checkpointProblem"
    REMOTE_COPY = "remoteCopy"
    RESTORE = "restore"
    RECOVERY = "recovery"
    INSTRUMENTATION = "instrumentation"
    FINDING = "finding"
    TIMES = "times"
    INPUT_WAIT = "inputWait"
    TRIALS = "trials"
    FAILURE = "failure"
    """The rank cannot continue and is about to exit."""


RankBody = (
    Progress
    | LoggedMetrics
    | Checkpoint
    | CheckpointProblem
    | RemoteCopy
    | Restore
    | RecoveryReport
    | Instrumentation
    | Finding
    | RankTimes
    | InputWait
    | Trials
    | Failure
)

BODY_TYPES: dict[RankEvent, type[RankBody]] = {
    RankEvent.PROGRESS: Progress,
    RankEvent.METRICS: LoggedMetrics,
    RankEvent.CHECKPOINT: Checkpoint,
    RankEvent.CHECKPOINT_PROBLEM: CheckpointProblem,
    RankEvent.REMOTE_COPY: RemoteCopy,
    RankEvent.RESTORE: Restore,
    RankEvent.RECOVERY: RecoveryReport,
    RankEvent.INSTRUMENTATION: Instrumentation,
    RankEvent.FINDING: Finding,
    RankEvent.TIMES: RankTimes,
    RankEvent.INPUT_WAIT: InputWait,
    RankEvent.TRIALS: Trials,
    RankEvent.FAILURE: Failure,
}


def encode(message: Report | Assignment) -> str:
    """Encode a message as one WebSocket text frame."""
    return json.dumps(message, separators=(",", ":"), default=_get_fields)


def _get_fields(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass. `asdict` copies every value, which is too slow for a thousand assignments."""
    return {f.name: getattr(value, f.name) for f in fields(value)}


def _get_changed_fields(value: Any) -> dict[str, Any]:
    """Leave out the fields that are None, False or empty by default, because the receiver restores them."""
    pairs = ((f, getattr(value, f.name)) for f in fields(value))
    return {f.name: content for f, content in pairs if content or content != f.default}


def encode_rank_message(event: RankEvent, body: RankBody) -> bytes:
    """Encode a rank's message as one line."""
    return json.dumps({"event": event, "body": asdict(body)}, separators=(",", ":")).encode() + b"\n"


def decode_rank_message(line: bytes | str) -> tuple[RankEvent, RankBody]:
    """Decode one line from a rank. Raises ValueError if it is malformed."""
    raw = parse_object(line)
    event = RankEvent(str(raw.get("event")))
    return event, build(BODY_TYPES[event], raw.get("body"))


def decode_report(text: str | bytes) -> Report:
    """Decode and truncate a report from an untrusted agent. Raises ValueError if it is malformed."""
    try:
        return truncate_report(build(Report, parse_object(text)))
    except RecursionError as error:  # A value can be shallow enough to parse but too deep to format in an error.
        raise ValueError("nested too deeply") from error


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


def truncate_report(report: Report) -> Report:
    """Truncate every string and list in a report to its limit, so that it fits in a frame and in the status."""
    progress = report.progress
    restore = report.restore
    failure = report.failure
    checkpoint = _truncate_checkpoint(report.checkpoint)
    problem = report.checkpoint_problem
    copy = report.remote_copy
    if progress is not None:
        metrics = list(progress.metrics.items())[:MAX_METRICS]
        progress = replace(progress, metrics={name[:MAX_METRIC_NAME]: value for name, value in metrics})
        progress = replace(progress, step_times=progress.step_times[: MAX_SHOWN_RANKS + 1])
        if (best := progress.best) is not None:
            progress = replace(progress, best=replace(best, metric=best.metric[:MAX_METRIC_NAME]))
        if (end := progress.ended) is not None:
            end = EarlyTermination(reason=end.reason[:MAX_METRIC_NAME], message=end.message[:MAX_TEXT])
            progress = replace(progress, ended=end)
    if problem is not None:
        problem = replace(problem, reason=problem.reason[:MAX_METRIC_NAME], message=problem.message[:MAX_TEXT])
    if copy is not None:
        texts = {name: getattr(copy, name)[:MAX_TEXT] for name in ("url", "digest", "message")}
        copy = replace(copy, reason=copy.reason[:MAX_METRIC_NAME], **texts)
    if (warning := report.file_warning) is not None:
        warning = FileWarning(reason=warning.reason[:MAX_METRIC_NAME], message=warning.message[:MAX_TEXT])
    if restore is not None:
        skipped = tuple(text[:MAX_TEXT] for text in restore.skipped[:MAX_SKIPPED])
        texts = {
            name: getattr(restore, name)[:MAX_TEXT]
            for name in ("source", "digest", "kept", "inherited_path", "archive_path")
        }
        training = restore.training
        training = training and replace(training, script=training.script[:MAX_DIGEST], key=training.key[:MAX_DIGEST])
        restore = replace(
            restore, skipped=skipped, training=training, checkpoint=_truncate_checkpoint(restore.checkpoint), **texts
        )
    if failure is not None:
        texts = {"message": failure.message[:MAX_TEXT], "traceback": failure.traceback[-MAX_TRACEBACK:]}
        failure = replace(failure, **texts)
    return replace(
        _truncate_agent_errors(report),
        progress=progress,
        checkpoint=checkpoint,
        checkpoint_problem=problem,
        remote_copy=copy,
        file_warning=warning,
        runtime_digest=report.runtime_digest[:MAX_DIGEST],
        uploaded_digest=report.uploaded_digest[:100],
        activity=report.activity and replace(report.activity, stalls=report.activity.stalls[-MAX_STALLS:]),
        restore=restore,
        recovery=_truncate_recovery(report.recovery, MAX_FINDINGS),
        failure=failure,
        stall=_truncate_stall(report.stall),
        pause=_truncate_stall(report.pause),
        pause_diagnostics=_truncate_diagnostics(report.pause_diagnostics),
        finding=_truncate_finding(report.finding),
        input_wait=truncate_input_wait(report.input_wait),
    )


def _truncate_agent_errors(report: Report) -> Report:
    error = report.fork_server_error
    if (attached := report.instrumentation) is not None:
        attached = replace(
            attached,
            integration=attached.integration[:MAX_METRIC_NAME],
            message=attached.message[:MAX_TEXT],
            not_recoverable=merge_not_recoverable([attached]),
            restart_obstacle=attached.restart_obstacle[:MAX_LOSS],
        )
        report = replace(report, instrumentation=attached)
    if (preparation := report.preparation) is not None:
        report = replace(report, preparation=replace(preparation, activity=preparation.activity[:MAX_TEXT]))
    if (source := report.source) is not None:
        source = SourceVersion(digest=source.digest[:MAX_DIGEST], commit=source.commit[:MAX_DIGEST])
        report = replace(report, source=source)
    if (transfer := report.transfer) is not None:
        report = replace(report, transfer=replace(transfer, key=transfer.key[:MAX_DIGEST]))
    if (preflight := report.preflight) is not None:
        results = preflight.results[:MAX_ROUNDS]
        results = tuple(replace(r, message=r.message[:MAX_FINDING], model=r.model[:MAX_METRIC_NAME]) for r in results)
        report = replace(report, preflight=replace(preflight, check=preflight.check[:MAX_DIGEST], results=results))
    return replace(report, fork_server_error=error and error[:MAX_AGENT_ERROR])


def _truncate_recovery(recovery: RecoveryReport | None, findings: int) -> RecoveryReport | None:
    return recovery and replace(
        recovery,
        checked=tuple(name[:MAX_METRIC_NAME] for name in recovery.checked[:MAX_FINDINGS]),
        not_restored=merge_findings(recovery.not_restored)[:findings],
        difference=recovery.difference[:MAX_FINDING],
        unchecked=merge_findings(recovery.unchecked)[:findings],
    )


def _truncate_finding(finding: Finding | None) -> Finding | None:
    return finding and replace(finding, ranks=finding.ranks[:MAX_SUSPECTS], message=finding.message[:MAX_TEXT])


def _truncate_stall(stall: Stall | None) -> Stall | None:
    return stall and replace(
        stall,
        traceback=stall.traceback[-MAX_TRACEBACK:],
        message=stall.message[:MAX_TEXT],
        location=stall.location[:MAX_FINDING],
        collective=stall.collective[:MAX_FINDING],
    )


def _truncate_diagnostics(diagnostics: PauseDiagnostics | None) -> PauseDiagnostics | None:
    if diagnostics is None:
        return None
    collectives = tuple(
        replace(c, operation=c.operation[:MAX_DIGEST], group=c.group[:MAX_DIGEST], location=c.location[:MAX_FINDING])
        for c in diagnostics.collectives[:MAX_SUSPECTS]
    )
    probes = tuple(
        replace(probe, address=probe.address[:MAX_DIGEST]) for probe in diagnostics.failed_probes[:MAX_SUSPECTS]
    )
    return replace(diagnostics, collectives=collectives, failed_probes=probes)


def encode_within(report: Report, limit: int) -> str:
    """Encode a report in at most `limit` bytes, for a WebSocket frame or a termination message.

    Details are dropped until the report fits. The one-line cause of a failure is shortened last.
    """
    text = ""
    for candidate in _shrink_report(truncate_report(report)):
        text = json.dumps(candidate, separators=(",", ":"), default=_get_changed_fields)
        if len(text) <= limit:  # The JSON is ASCII, so each character is one byte.
            break
    return text


def _shrink_report(report: Report) -> Iterator[Report]:
    """Yield the report, followed by progressively smaller versions of it."""
    yield report
    report = replace(report, rank_times=(), input_wait=None)
    report = replace(report, progress=report.progress and replace(report.progress, step_times=()))
    yield report
    if report.pause is not None:
        report = replace(report, pause=None, pause_diagnostics=None)
        yield report
    if (attached := report.instrumentation) is not None and attached.not_recoverable:
        # The operator keeps the earlier report, whereas a part of the list would replace that.
        report = replace(report, instrumentation=replace(attached, not_recoverable=None))
        yield report
    reduced = report
    for keep in (1500, 1000, 500, 0):
        if report.failure is not None:
            traceback = report.failure.traceback[-keep:] if keep else ""
            reduced = replace(report, failure=replace(report.failure, traceback=traceback))
            yield reduced
    if reduced.restore is not None:
        reduced = replace(reduced, restore=replace(reduced.restore, skipped=(), kept=""))
    if reduced.progress is not None:
        reduced = replace(reduced, progress=replace(reduced.progress, metrics={}, evaluated=False))
    yield reduced
    reduced = replace(reduced, recovery=_truncate_recovery(reduced.recovery, 1))
    yield reduced
    reduced = Report(
        incarnation=report.incarnation,
        state=report.state,
        processes=report.processes,
        activity=report.activity and replace(report.activity, stalls=()),
        recovery=reduced.recovery,
        failure=reduced.failure,
        finding=report.finding if reduced.failure is None else None,
        has_finite_trial=report.has_finite_trial,
        stored_step=report.stored_step,
        checkpoint_problem=report.checkpoint_problem if reduced.failure is None else None,
        file_warning=report.file_warning if reduced.failure is None else None,
        terminating=report.terminating,
        runtime_digest=report.runtime_digest,
    )
    yield reduced
    if reduced.failure is not None:
        reduced = replace(reduced, failure=replace(reduced.failure, message=reduced.failure.message[:100]))
        yield reduced
    reduced = replace(reduced, recovery=None)
    yield reduced
    yield replace(
        reduced,
        finding=_shorten(reduced.finding),
        checkpoint_problem=_shorten(reduced.checkpoint_problem),
        file_warning=_shorten(reduced.file_warning),
    )


def _shorten(body: Any) -> Any:
    return body and replace(body, message=body.message[:200])


def _truncate_checkpoint(checkpoint: Checkpoint | None) -> Checkpoint | None:
    if checkpoint is None:
        return None
    return replace(checkpoint, **{name: getattr(checkpoint, name)[:MAX_TEXT] for name in ("digest", "path", "time")})
