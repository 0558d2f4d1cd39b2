"""What a rank reports about its training, and the limits on the size of each part.

A rank sends these parts to its agent (`rank_protocol`), and the agent passes them on in its reports to the operator
(`agent_protocol`). Receivers ignore unknown keys, so that the operator and the pods can have different versions.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from disttrain_contract.compat import StrEnum
from disttrain_contract.failures import FailureClass
from disttrain_contract.rollback import IncompleteState, Repetition
from disttrain_contract.step_times import StepTimes, Straggler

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
    """Empty if the copy was verified. Otherwise RemoteDenied, RemoteUnreachable, RemoteFenced, RemoteFailed, etc."""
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
