"""Models of `DistTrainJob.status`. Only the operator writes the status, at most once per reconciliation."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from disttrain_api.artifacts import InputStatus, OutputStatus
from disttrain_api.runtime import RuntimeStatus
from disttrain_api.schema import MAX_WORKERS, ApiModel
from disttrain_contract.artifacts import MAX_ARTIFACTS

Text = Annotated[str, Field(max_length=32768)]
Time = Annotated[str, Field(json_schema_extra={"format": "date-time"})]

SUMMARY_CONDITIONS = ("Degraded", "Reconciling", "Stalled")
"""These conditions only repeat the warnings and the state for other tools, so the CLI does not show them."""


class Condition(ApiModel):
    """A standard Kubernetes condition (metav1.Condition)."""

    type: Annotated[str, Field(max_length=316)] = Field(
        description="Admitted, WorkersReady, Running, Recoverable, RecoveryExact, Suspended, Succeeded or Failed. "
        "Degraded is True while there is a warning, RecoveryExact is False, or an unfinished job has Recoverable with "
        "the reason StateNotCarried. For Helm and Flux, Reconciling is True until the job has finished, and "
        "Stalled is True once it has failed."
    )
    status: Literal["True", "False", "Unknown"] = Field(description="True, False or Unknown.")
    observed_generation: int | None = Field(
        None, ge=0, description="The generation of the spec on which the condition is based."
    )
    last_transition_time: Time = Field(description="When the status of the condition last changed.")
    reason: Annotated[str, Field(max_length=1024)] = Field(
        description="The cause in CamelCase. The corresponding event has the same reason."
    )
    message: Text = Field(description="A description of what happened and what to do about it.")


class JobWarning(ApiModel):
    """A problem that does not stop the job."""

    type: Annotated[str, Field(max_length=316)] = Field(
        description="What it is about: Learning, Replicas, Volume, Stuck, Files, Image, Source, Restart, Restore, "
        "Checkpoint, Snapshot, RemoteCopy, Loss, Node, Preflight, Straggler, Input, Standby, Queue or Strategy."
    )
    reason: Annotated[str, Field(max_length=1024)] = Field(
        description="The cause in CamelCase. The corresponding event has the same reason."
    )
    message: Text = Field(description="A description of the problem and what to do about it.")
    since: Time = Field(description="When the problem was first seen.")
    factor: float | None = Field(None, description="How many times as long a straggler takes for a step as its peers.")


class Workers(ApiModel):
    """Counts of worker pods."""

    desired: int = Field(0, description="The value of spec.workers.")
    ready: int | None = Field(None, description="Connected workers that have not finished. Absent after the end.")
    active: int | None = Field(None, description="Workers whose ranks are running. Absent after the end.")
    standby: int | None = Field(None, description="Connected standby pods (spec.standby).")
    summary: str | None = Field(None, description="Ready and finished workers out of the desired ones, such as 2/3.")


class StandbyStatus(ApiModel):
    """Failures of idle standby pods. They are recreated with backoff and do not count against the budget."""

    failures: int | None = Field(
        None, description="Number of consecutive failures. It resets after ten minutes without one."
    )
    failed_at: Time | None = Field(None, description="When the last failure was detected.")
    cause: Text | None = Field(None, description="The cause of the last failure.")


class BestEvaluation(ApiModel):
    """The best evaluation according to spec.evaluation.metric."""

    metric: str = Field(description="Name of the metric.")
    value: float = Field(description="Best value of the metric.")
    step: int = Field(description="The step at which it was measured. Its checkpoint is kept.")


class TrainingEnd(ApiModel):
    """The reason why training finished successfully before its last step."""

    reason: str = Field(description="EarlyStop or TargetEpsilonReached.")
    message: Text = Field(description="A human-readable explanation.")


class StepTimesStatus(ApiModel):
    """The parts of a typical recent step on one rank."""

    rank: int | None = Field(None, description="The rank. It is absent for the median of all ranks.")
    data_seconds: float = Field(description="Time spent waiting for a data loader.")
    compute_seconds: float = Field(description="Time spent in the model, the optimizer and the rest of the program.")
    wait_seconds: float = Field(description="Time spent communicating, waiting for other ranks and taking snapshots.")


class ScriptStrategyStatus(ApiModel):
    """The effect of spec.strategy on a script. The bytes are computed from the sizes of the tensors."""

    method: Text = Field(description="The synchronization method, the compression method, or both.")
    sent_bytes_per_step: int = Field(
        description="Mean bytes of gradients and parameters that a rank sends in a step. With local "
        "steps, they are the bytes that a worker sends to other workers."
    )
    saved_bytes_per_step: int = Field(description="How many more bytes DDP alone would send. It can be negative.")
    message: Text | None = Field(None, description="A limit of the method that can change the script's results.")


class ProgressStatus(ApiModel):
    """Training progress as reported by rank 0, updated every few seconds."""

    step: int = Field(
        0,
        description="Number of completed steps. For a script that is only observed, these are optimizer steps, counted "
        "from the start of the process if the step at which it resumed is unknown.",
    )
    saved_step: int | None = Field(
        None, description="The last step that a script has saved with its own code or has resumed from, if it is known."
    )
    total_steps: int | None = Field(None, description="Total number of steps to train.")
    epoch: int | None = Field(None, description="The current epoch, counted from 0.")
    loss: float | None = Field(
        None,
        description="Mean training loss since the previous report. When training ends or stops, it is the mean of the "
        "last tenth of the steps, but of at least 5 and at most 100, and of none before the last restart.",
    )
    first_spike_step: int | None = Field(
        None, description="The step of the first loss spike of the current training that no recovery has undone."
    )
    steps_per_second: float | None = Field(None, description="Recent training speed.")
    samples_per_second: float | None = Field(None, description="Throughput of all ranks combined.")
    step_times: list[StepTimesStatus] | None = Field(
        None,
        max_length=16,
        description="The times of each rank. With over eight ranks, the median and the eight slowest.",
    )
    eta_seconds: int | None = Field(None, description="Estimated time until the last step, at the current speed.")
    metrics: dict[str, float] | None = Field(
        None, max_length=64, description="Results of the latest evaluation, and metrics that the strategy reports."
    )
    omitted_metrics: int | None = Field(
        None, description="The number of further metrics, for which the status has no room. The job's history has all."
    )
    best: BestEvaluation | None = Field(
        None,
        description="The best evaluation, if spec.evaluation.metric is set. With spec.checkpoint, "
        "the checkpoint of its "
        "step is kept.",
    )
    ended: TrainingEnd | None = Field(None, description="Set if training finished before its last step.")
    strategy: ScriptStrategyStatus | None = Field(None, description="Set if a command trains with spec.strategy.")


class ImageStatus(ApiModel):
    """The image with which the job started, and which all of its pods run."""

    name: str = Field(description="The trainer's image as the spec or the runtime names it.")
    digest: str = Field(description="The digest that the first worker's node reported for it.")
    pinned: bool | None = Field(None, description="Whether the digest is a registry's, so that later pods name it.")
    local: bool | None = Field(None, description="Whether the digest is the ID of an image without a repository.")


class SourceStatus(ApiModel):
    """The version of spec.source that all pods of the job run."""

    digest: Annotated[str, Field(max_length=128)] = Field(
        description="SHA-256 digest of the uploaded archive, or of the files from git or the ConfigMap. It is part of "
        "what identifies the run."
    )
    commit: Annotated[str, Field(max_length=128)] | None = Field(
        None, description="The commit to which spec.source.git.revision was resolved."
    )


class RevisionStatus(ApiModel):
    """The version of spec.source, spec.revision, spec.command, spec.args and spec.pip that the job runs."""

    number: int = Field(0, description="The number of updates so far.")
    digest: Annotated[str, Field(max_length=64)] = Field(description="A hash of these fields without spec.pip.")
    program_digest: Annotated[str, Field(max_length=64)] | None = Field(
        None, description="A hash of these fields without spec.revision."
    )
    pod_digest: Annotated[str, Field(max_length=64)] | None = Field(
        None, description="A hash of the parts of them that a running pod cannot change."
    )
    incarnation: int | None = Field(None, description="The incarnation with which the last update has begun.")
    pending: bool | None = Field(None, description="Whether the updated code has yet to make a step.")
    replaces_pods: bool | None = Field(None, description="Whether the pods from before the update are replaced.")
    earlier_source: Annotated[str, Field(max_length=128)] | None = Field(
        None, description="The digest of the source before an update that has changed only spec.revision."
    )
    awaits_fix: bool | None = Field(
        None, description="Whether the job was suspended while it waited for a fix, and has not run since."
    )


class HoldStatus(ApiModel):
    """The failure with which the job ends unless it is updated. See spec.recovery.holdSeconds."""

    since: Time = Field(description="When the job began to wait.")
    reason: Annotated[str, Field(max_length=1024)] = Field(description="The reason for the condition Failed.")
    message: Text | None = Field(None, description="The message for that condition.")


class InstrumentationStatus(ApiModel):
    """The instrumentation that the runtime has attached to the program, as its ranks report it."""

    integration: Annotated[str, Field(max_length=64)] = Field(
        description="Task, Trainer, Lightning, Loop for a script with resumable loops, or Script for a program that is "
        "only observed."
    )
    recovery: Annotated[str, Field(max_length=64)] = Field(
        description="What the ranks do after a failure during training. "
        "Memory: they restart from the newest snapshot in the memory of the pods. "
        "Checkpoint: they restart from the newest verified checkpoint. Restart: they restart, and the program "
        "resumes with its own code, if it has any."
    )
    message: Text | None = Field(None, description="Which features are off, and why.")
    can_resize: bool | None = Field(
        None, description="False if a snapshot cannot continue with another number of workers."
    )
    fixed_workers: int | None = Field(
        None,
        description="The number of workers that the job keeps, even with spec.elastic, because it uses DeepSpeed ZeRO, "
        "or its own loop with a sharded model.",
    )
    worker_counts: list[int] | None = Field(
        None,
        max_length=MAX_WORKERS,
        description="The numbers of workers with which a script keeps its global batch. The job runs only at these "
        "sizes, unless spec.recovery.allowBatchChange is set.",
    )
    size_limit: Text | None = Field(None, description="Why other numbers of workers would change the global batch.")


class CommittedCheckpoint(ApiModel):
    """A checkpoint that has been completely written to the volume."""

    step: int = Field(description="The step after which the state was saved.")
    digest: str = Field(description="SHA-256 digest of the manifest, which lists the digests of all files.")
    time: str | None = Field(None, description="When the checkpoint was committed.")
    path: str | None = Field(None, description="Path of the checkpoint on the volume.")
    incarnation: int | None = Field(None, description="The incarnation that wrote the checkpoint.")
    size: int | None = Field(
        None,
        alias="bytes",
        description="Bytes written for the checkpoint, without the files that it shares with earlier ones.",
    )
    seconds: float | None = Field(None, description="Time taken to write the checkpoint.")
    stalled_seconds: float | None = Field(
        None, description="Total time for which checkpoints have blocked training in that incarnation."
    )


class CheckpointStatus(ApiModel):
    """The checkpoints from which the job can restore."""

    last_committed: CommittedCheckpoint | None = Field(None, description="The newest committed checkpoint.")
    remote_copy: Text | None = Field(None, description="Describes the newest verified copy in remote storage.")
    uploaded: bool | None = Field(
        None,
        description="In a job without a volume, whether lastCommitted is known to be in the bucket. Until then, it "
        "can be lost with its pod.",
    )
    stored_snapshot_step: int | None = Field(
        None, description="Step of a snapshot that the pods have stored as they exited. It is newer than lastCommitted."
    )
    inherited_step: int | None = Field(
        None,
        description="Step of the earlier job's checkpoint from which this job resumed. "
        "Set until this job commits its own "
        "checkpoint.",
    )
    inherited_path: Text | None = Field(
        None,
        description="Path of the inherited checkpoint. If this job had no steps left to train, "
        "it holds the final model.",
    )
    lost_steps: int | None = Field(
        None,
        description="For a suspended or failed job, the completed steps that are not stored; 0 means that the "
        "last step was saved. For a running job, the completed steps that had to be repeated after its last "
        "resize.",
    )
    resized_at_step: int | None = Field(
        None, description="The last step before a resize or before a command was suspended, while steps are repeated."
    )


class RecoveryEvent(ApiModel):
    """A failure and the recovery from it."""

    incarnation: int | None = Field(None, description="The incarnation that failed.")
    cause: Text | None = Field(None, description="The error message of the first rank that failed.")
    failure_class: str | None = Field(
        None, alias="class", description="Class of the failure, such as CodeError, OutOfMemory, Signal or Node."
    )
    rank: int | None = Field(None, description="The first rank that failed.")
    pod: str | None = Field(None, description="The pod that failed.")
    node: str | None = Field(None, description="The node on which the pod ran.")
    exit_code: int | None = Field(None, description="Exit code of the rank.")
    traceback: Text | None = Field(None, description="The last part of the rank's traceback.")
    failed_at: Time | None = Field(None, description="When the failure happened.")
    step: int | None = Field(
        None,
        description="The last step that was completed before the failure. After SIGTERM, this is the saved step. "
        "The two steps that the ranks then make as a check count neither here nor in lostSteps.",
    )
    step_is_lower_bound: bool | None = Field(
        None,
        description="True if only an earlier report is known, as after the loss of all pods. The real values of step "
        "and lostSteps may then be higher.",
    )
    restored_step: int | None = Field(None, description="The step from which training continued.")
    source: str | None = Field(
        None,
        description="Where the state was restored from: memory (a snapshot), "
        "volume, remote (spec.checkpoint.remote), script (the program's own resume code) or "
        "none (it started over from step 0). Absent if unknown.",
    )
    detect_seconds: float | None = Field(None, description="Time from the failure to the operator's decision.")
    recover_seconds: float | None = Field(
        None,
        description="Time from the failure to the first new step or, for a script that is only observed, to its first "
        "completed step. If the fault has returned before that step, the time counts from its first occurrence. Absent "
        "if the program reports no steps.",
    )
    lost_steps: int | None = Field(None, description="Completed steps that had to be repeated. Absent if unknown.")
    method: Annotated[str, Field(max_length=64)] | None = Field(
        None,
        description="How training continued. "
        "Memory: all ranks restarted from a snapshot in the memory of the pods. "
        "Checkpoint: they continued from the newest verified checkpoint. Restart: the program started again, and "
        "resumed with its own code if it has any. Absent until it is known.",
    )
    fallback: Text | None = Field(None, description="The methods that were given up, each with the reason.")
    plain_resume: bool | None = Field(
        None,
        description="Whether the job has continued from an incomplete state, which spec.recovery.allowIncomplete "
        "permits. The framework or the script then resumes by itself. A loop that cannot do so keeps its state, and "
        "starts the interrupted epoch again.",
    )
    oom_kill: bool | None = Field(None, description="Whether the kernel killed a process for lack of memory.")
    response: Annotated[str, Field(max_length=64)] | None = Field(
        None, description="The stage of the escalation: RestartRanks, ReplacePods or LeaveNode."
    )
    obstacle: Annotated[str, Field(max_length=1024)] | None = Field(
        None, description="Why the pods were not replaced although the response asked for it."
    )
    pause_location: Annotated[str, Field(max_length=1024)] | None = Field(
        None, description="For a hang, the line of code on which the rank was waiting."
    )
    verdict: Annotated[str, Field(max_length=64)] | None = Field(
        None, description="Where the fault was, once that is known: Transient, Pod, Node or Program."
    )


class Suspect(ApiModel):
    """A worker in which a fault may have begun."""

    group_rank: int = Field(description="Position of the worker in the group.")
    uid: Annotated[str, Field(max_length=64)] = Field(description="UID of its pod.")
    node: Annotated[str, Field(max_length=253)] | None = Field(None, description="Node of its pod.")


class Occurrence(ApiModel):
    """One appearance of a fault that training has not got past yet."""

    incarnation: int = Field(description="The incarnation in which it appeared.")
    failure_class: Annotated[str, Field(max_length=64)] = Field(alias="class", description="Class of the failure.")
    symptom: Annotated[str, Field(max_length=64)] = Field(description="How the escalation treats it.")
    signature: Annotated[str, Field(max_length=64)] = Field(description="Equal for the same fault on any rank.")
    at: Time | None = Field(None, description="When it appeared.")
    step: int | None = Field(None, description="The last completed step.")
    verified_step: int | None = Field(None, description="For damaged state, the last step at which it was intact.")
    suspects: list[Suspect] | None = Field(None, max_length=512, description="Where it may have begun.")
    ambiguous: bool | None = Field(None, description="Whether only one of the suspects is the cause.")
    may_be_mount: bool | None = Field(None, description="Whether a dead mount could look like this.")
    has_control: bool | None = Field(None, description="Whether workers on other nodes did the same work without it.")
    unrestored: bool | None = Field(None, description="Whether the ranks had started without a restore.")
    response: Annotated[str, Field(max_length=64)] | None = Field(None, description="The stage of the escalation.")
    targets: list[Suspect] | None = Field(None, max_length=512, description="The workers that were replaced or moved.")


class Replacement(ApiModel):
    """A replacement of pods that is in progress."""

    pods: list[Annotated[str, Field(max_length=64)]] = Field(max_length=4096, description="UIDs of the pods.")
    failure_class: Annotated[str, Field(max_length=64)] = Field(alias="class", description="Class of the failure.")
    reason: Annotated[str, Field(max_length=1024)] = Field(description="Why the pods are replaced.")
    requested_at: Time = Field(description="When the replacement was requested.")
    excluded_nodes: list[Annotated[str, Field(max_length=253)]] | None = Field(
        None, max_length=64, description="Nodes that the new pods must not use."
    )
    working: bool | None = Field(None, description="Whether the pods are kept unless their successors have room.")
    rank: int | None = Field(None, description="The rank that is moved because it is slow.")


class Tolerance(ApiModel):
    """A finding that restarts and new pods have not healed, and with which the program continues."""

    failure_class: Annotated[str, Field(max_length=64)] = Field(
        alias="class", description="Hang, NonFinite, Divergence or Straggler."
    )
    message: Annotated[str, Field(max_length=1024)] = Field(description="What was tried, and what follows from it.")
    location: Annotated[str, Field(max_length=1024)] | None = Field(
        None, description="The code that pauses, or the values."
    )
    factor: float | None = Field(None, description="How many times slower the rank was than the others.")
    step: int | None = Field(None, description="Until training has passed this step, a pause may last for 30 minutes.")


class RestartSafety(ApiModel):
    """Whether the program may be restarted while it still runs."""

    safe: bool = Field(
        description="If false, a hang, NaN, differing replicas and a straggler only cause a warning, unless "
        "spec.recovery.rules has a rule for them. A program that has failed is restarted in any case."
    )
    message: Text | None = Field(None, description="Why a restart is not known to be safe.")


class TorchrunFallback(ApiModel):
    """The decision to start a script as torchrun would, because it kept failing after its state was restored."""

    incarnation: int = Field(description="The first incarnation without a restore.")
    step: int = Field(description="The step at which the script kept failing.")
    cause: Text = Field(description="The failure that would have ended the job.")


class Rollback(ApiModel):
    """The decision to give up the incomplete states of one training call, and to return to an earlier one."""

    call: Text = Field(description="The stage of the command, if any, and the number of the training call.")
    step: int = Field(description="The newest step that was given up.")
    first_step: int = Field(description="The first step whose state is skipped.")
    cause: Text | None = Field(None, description="What the state lacks.")
    unnamed: bool | None = Field(None, description="Whether only repeated steps have shown the loss.")
    incarnation: int = Field(description="The last incarnation whose states are skipped.")
    earliest_step: int | None = Field(None, description="The job fails instead of returning to a step before this.")
    seconds: float | None = Field(None, description="The most training time that is repeated.")
    recovery: int | None = Field(None, description="The job's count of recoveries at the time.")


class Repetition(ApiModel):
    """Steps that have differed after a recovery, and are repeated once more to tell lost state from noise."""

    call: Text = Field(description="The stage of the command, if any, and the number of the training call.")
    attempt: Text = Field(description="Identifies the processes of the first repetition.")
    restored_step: int | None = Field(None, description="The step from which they have started.")
    step: int = Field(description="The first step that has differed.")
    last_step: int = Field(description="The last step that is compared.")
    quantity: Text | None = Field(None, description="What has differed: LearningRate, Update or, if absent, the loss.")
    size: float = Field(description="The relative difference.")
    description: Text = Field(description="The step, the rank and the values.")
    retry: bool | None = Field(None, description="Whether the record of an earlier repetition could not be read.")
    noise: bool | None = Field(None, description="Whether the program has proved noisy, which sets its tolerance.")


class NodeFailure(ApiModel):
    """A failure that counts against the node on which it happened."""

    node: Annotated[str, Field(max_length=253)] = Field(description="Name of the node.")
    failure_class: Annotated[str, Field(max_length=64)] = Field(alias="class", description="Class of the failure.")
    evidence: Annotated[str, Field(max_length=64)] | None = Field(
        None,
        description="Left if only this job avoids the node. Confirmed if other jobs do too, after a hardware error, a "
        "failed preflight check, the loss of the node, or a fault that returned there while other nodes passed. "
        "Withdrawn if the fault has then followed the job. Absent for a mere suspicion.",
    )
    signature: Annotated[str, Field(max_length=64)] | None = Field(
        None, description="The fault whose appearance on another node would clear this one."
    )
    at: Time = Field(description="When the failure happened.")


class RecoveryChecksStatus(ApiModel):
    """The state that the ranks have verified after recoveries and resumes.

    The RecoveryExact condition summarizes it.
    """

    incarnation: int | None = Field(None, description="The last incarnation that has reported where it resumed.")
    pending_step: int | None = Field(None, description="The step that it restored, until its checks are reported.")
    checked: list[Text] | None = Field(
        None, max_length=16, description="What the last checked recovery found to be correct on every rank."
    )
    not_restored: list[Text] | None = Field(
        None, max_length=16, description="State that any recovery of this job did not restore. The first 16 are kept."
    )
    unchecked: list[Text] | None = Field(
        None, max_length=16, description="State that any recovery of this job could not compare. The first 16 are kept."
    )
    repeated_steps: int | None = Field(
        None, description="How many repeated steps had the same losses and learning rates as before a failure."
    )
    last_repeated_steps: int | None = Field(None, description="How many of them followed the last recovery.")
    rounding: float | None = Field(
        None, description="The largest relative difference of a loss in these steps. Absent if they were identical."
    )
    doubt: Text | None = Field(
        None, description="The first repeated step that was only close, which may be rounding or lost state."
    )
    difference: Text | None = Field(None, description="The first repeated step that differed beyond the tolerance.")
    move: Text | None = Field(None, description="The change of a node that preceded that step, and may explain it.")


class TrainingStatus(ApiModel):
    """A part of a command that counts its steps from 0, such as one of several scripts or `fit()` calls."""

    script: Text | None = Field(None, description="The file name of the script.")
    key: Text | None = Field(None, description="Tells the training from the others of the same script.")
    launcher: int | None = Field(None, description="The number of launchers that the command had completed.")
    index: int | None = Field(None, description="The number of trainings since that launcher or the command began.")


class SnapshotStatus(ApiModel):
    """A copy of the training state in the memory of the pods. A failure repeats the steps since then."""

    step: int = Field(description="The step after which it was taken.")
    every_steps: int | None = Field(None, description="The interval, if spec.recovery.snapshotEverySteps sets it.")
    every_seconds: float | None = Field(None, description="The interval that the ranks have chosen otherwise.")
    pause_seconds: float | None = Field(None, description="Measured training time that a snapshot costs.")
    transfer_seconds: float | None = Field(None, description="Measured time until it is then complete.")
    blocking_reason: Text | None = Field(None, description="Why it is not copied in the background, if it is not.")
    size: int | None = Field(None, alias="bytes", description="Size of the state of rank 0 in the snapshot.")


class RecoveryStatus(ApiModel):
    """The job's failure history."""

    count: int = Field(0, description="Number of times that training was restarted after a failure.")
    restore_reason: Annotated[str, Field(max_length=64)] | None = Field(
        None, description="FromMemory, FilesVerified or StartedFresh. Absent if the latest restore caused a warning."
    )
    restore_message: Text | None = Field(None, description="The step and the source of that restore.")
    finite_trial: bool | None = Field(
        None,
        description="Whether the program is a sweep of which a trial has ended with finite weights, so that NaN in "
        "another trial does not fail the job.",
    )
    last: RecoveryEvent | None = Field(None, description="The most recent failure.")
    history: list[RecoveryEvent] | None = Field(
        None,
        max_length=64,
        description="Up to 50 failures before the most recent one, oldest first. Their causes and tracebacks are "
        "shortened, and only the newest keep a traceback.",
    )
    checks: RecoveryChecksStatus | None = Field(None, description="What was verified after recoveries and resumes.")
    snapshot: SnapshotStatus | None = Field(
        None, description="The newest snapshot, and what snapshots cost. Absent if the ranks take none."
    )
    snapshot_use: Annotated[str, Field(max_length=64)] | None = Field(
        None,
        description="What the current incarnation does with an earlier snapshot. Expected: it loads it. Retried: it "
        "loads it after an attempt that has failed. Rejected: it drops it. Absent if it expects none.",
    )
    training: TrainingStatus | None = Field(
        None, description="The furthest training that a command has reached. Only this one can lose steps in a restart."
    )
    startup_seconds: float | None = Field(
        None, description="Time that a command took to reach its first step. The default recovery timeout uses it."
    )
    charged: list[Time] | None = Field(
        None, max_length=1001, description="Times of the failures that currently count against spec.recovery.budget."
    )
    charged_step: int | None = Field(
        None, description="The newest committed step at the time of the last counted failure."
    )
    without_progress: int | None = Field(
        None,
        description="Number of consecutive counted failures without progress. It determines the restart backoff.",
    )
    occurrences: list[Occurrence] | None = Field(
        None, max_length=32, description="The history from which the operator chooses the next stage of the escalation."
    )
    replacement: Replacement | None = Field(None, description="The replacement of pods that is in progress.")
    restart_safety: RestartSafety | None = Field(
        None, description="Whether the program is restarted to heal a fault that has raised no error."
    )
    torchrun_fallback: TorchrunFallback | None = Field(
        None, description="Present once the script runs without snapshots and checkpoints, as under torchrun."
    )
    rollbacks: list[Rollback] | None = Field(
        None, max_length=32, description="The training calls that went back because their state was incomplete."
    )
    repetition: Repetition | None = Field(None, description="The latest test of steps that have differed.")
    tolerances: list[Tolerance] | None = Field(
        None, max_length=32, description="Findings on which the operator does not act again."
    )
    waiver: Annotated[str, Field(max_length=64)] | None = Field(
        None,
        description="The avoided nodes that new pods may use for lack of room: Records for the nodes that this job has "
        "not left itself, or All.",
    )
    node_failures: list[NodeFailure] | None = Field(
        None,
        max_length=64,
        description="Recent failures that count against a node, at most two of each kind. The operator copies them "
        "into its node records, which decide which nodes new pods avoid.",
    )


class TimelineEntry(ApiModel):
    """An interval of the job's time. It ends when the next one starts or the job finishes."""

    category: Annotated[str, Field(max_length=64)] = Field(
        description="queued, suspended, starting, productive, stalled, detecting, recovering or recomputing."
    )
    start: Time = Field(description="When the interval began.")


class Goodput(ApiModel):
    """A breakdown of the job's time. The totals exclude the interval that began at `since`."""

    current: str | None = Field(None, description="The category to which time is currently attributed.")
    since: Time | None = Field(None, description="When the current category began.")
    last_step_time: Time | None = Field(None, description="When the step in status.progress was completed.")
    ratio: float | None = Field(
        None, description="Productive time divided by all time that was not suspended. Set once the job has finished."
    )
    queued_seconds: float | None = Field(
        None, description="Time spent waiting for admission or for pods to be scheduled."
    )
    suspended_seconds: float | None = Field(None, description="Time spent suspended.")
    starting_seconds: float | None = Field(
        None, description="Time spent starting pods, pulling images and importing, up to the first step."
    )
    productive_seconds: float | None = Field(
        None,
        description="Time spent on new steps. For a program that reports no steps, its attempts that did not fail.",
    )
    checkpoint_stall_seconds: float | None = Field(None, description="Time for which checkpoints blocked training.")
    stalled_seconds: float | None = Field(
        None, description="Time in which the ranks were stalled or waited for a straggler, or the job for a fix."
    )
    detecting_seconds: float | None = Field(
        None,
        description="Time from the last step before a failure, or from the end, until the operator responded.",
    )
    recovering_seconds: float | None = Field(
        None, description="Time from detection until the state is restored and training continues."
    )
    recomputing_seconds: float | None = Field(
        None, description="Time spent repeating steps that were lost in a failure."
    )
    timeline: list[TimelineEntry] | None = Field(
        None, max_length=256, description="The latest 200 intervals, oldest first. The totals also cover earlier ones."
    )


class GangStatus(ApiModel):
    """The attempts of a job that cannot get all the pods that it needs."""

    release_at: Time | None = Field(None, description="When the job releases its pods unless it gets the missing ones.")
    releases: int | None = Field(None, description="How often the job has released its pods since it last ran.")


class DistTrainJobStatus(ApiModel):
    """The state of the job, as observed by the operator."""

    format_version: int | None = Field(
        None, description="The layout of this status. The operator fails a job that was started with another one."
    )
    observed_generation: int | None = Field(
        None, description="The generation of the spec on which this status is based, or 0 if the job is new."
    )
    selector: str | None = Field(None, description="The label selector of the job's pods, for the scale subresource.")
    state: str | None = Field(
        None,
        description="A one-word summary. A finished job has Succeeded or Failed, which never changes again. All other "
        "values are for display.",
    )
    problems: Annotated[str, Field(max_length=256)] | None = Field(
        None,
        description="Reasons with commas between them. First, why the job has failed or waits for a fix: the reason "
        "and the class of the failure. Then, why the model may be wrong even if the job succeeds: "
        "NonFiniteWeights (see the warning Learning) and InexactRecovery (see the condition RecoveryExact).",
    )
    conditions: list[Condition] | None = Field(
        None,
        max_length=32,
        description="The current conditions of the job, one per type.",
        json_schema_extra={"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"]},
    )
    warnings: list[JobWarning] | None = Field(
        None,
        max_length=32,
        description="The current problems, one per type. Those that can have changed the result stay after the end.",
        json_schema_extra={"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"]},
    )
    incarnation: int | None = Field(
        None, description="Number of the current worker group. It increases with every restart."
    )
    attempts: int | None = Field(
        None,
        description="Total number of failures that were ever counted against spec.recovery.budget. "
        "Those that still count "
        "are listed in recovery.charged.",
    )
    start_time: Time | None = Field(None, description="When the job last became active.")
    first_run_time: Time | None = Field(None, description="When all workers were first running.")
    preflight: Annotated[str, Field(max_length=64)] | None = Field(
        None, description="Requested, Running or Finished. Absent until the next preflight check begins."
    )
    preflight_time: Time | None = Field(None, description="When a preflight check last began or ended.")
    remote_recovery_time: Time | None = Field(None, description="When the last problem with remote storage ended.")
    completion_time: Time | None = Field(None, description="When the job finished.")
    restart_after: Time | None = Field(
        None, description="End of the restart backoff. The next incarnation does not start earlier."
    )
    replacing: list[Annotated[str, Field(max_length=64)]] | None = Field(
        None, max_length=4096, description="UIDs of failed pods that are being replaced."
    )
    members: list[int] | None = Field(
        None,
        max_length=MAX_WORKERS,
        description="Worker indices of the pods in the current group, ordered by group rank. For example, [0, 3, "
        "2] means that pod JOB-3 has replaced JOB-1. Pods that are not listed are standbys.",
    )
    finished: list[int] | None = Field(
        None,
        max_length=MAX_WORKERS,
        description="Indices of the workers whose ranks all succeeded in this incarnation. Their pods may be deleted "
        "while other workers still run.",
    )
    lacks_reference: bool | None = Field(
        None, description="Whether the pods are refused because an object that they name does not exist."
    )
    standby: StandbyStatus | None = Field(None, description="Recent failures of standby pods. Usually absent.")
    gang: GangStatus | None = Field(None, description="Present only while the job cannot get all its pods.")
    workers: Workers | None = Field(None, description="Counts of worker pods.")
    progress: ProgressStatus | None = Field(None, description="Training progress.")
    image: ImageStatus | None = Field(None, description="The image with which the job started.")
    source: SourceStatus | None = Field(None, description="The code that the job runs. Absent until it is unpacked.")
    inputs: list[InputStatus] | None = Field(
        None, max_length=MAX_ARTIFACTS, description="The versions of spec.inputs. Absent until they are fetched."
    )
    outputs: list[OutputStatus] | None = Field(
        None, max_length=MAX_ARTIFACTS, description="The state of spec.outputs. Absent until the program has finished."
    )
    revision: RevisionStatus | None = Field(None, description="The job's updates. Absent until it is admitted.")
    hold: HoldStatus | None = Field(
        None, description="Present while the job waits for an update, and if it fails then."
    )
    runtime: RuntimeStatus | None = Field(
        None, description="The runtime of spec.runtimeRef as it was when the job was accepted. Later edits are ignored."
    )
    instrumentation: InstrumentationStatus | None = Field(
        None, description="What is attached to the program. Absent until a rank has reported it."
    )
    checkpoint: CheckpointStatus | None = Field(None, description="The checkpoints from which the job can restore.")
    recovery: RecoveryStatus | None = Field(None, description="The job's failure history.")
    goodput: Goodput | None = Field(
        None, description="A breakdown of the job's time into productive time and overhead."
    )


def format_result_problems(problems: str | None) -> str | None:
    """Return the part of `status.problems` that concerns the model, without the reasons for a failure."""
    reasons = (problems or "").split(",")
    return ",".join(each for each in reasons if each in ("NonFiniteWeights", "InexactRecovery")) or None
