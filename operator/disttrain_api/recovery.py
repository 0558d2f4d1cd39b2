"""Models of `spec.recovery`: failure rules, the failure budget and hang detection."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import ConfigDict, Field

from disttrain_api.schema import MAX_SECONDS, ApiModel, Rule, immutable, rules

FailureReason = Literal[
    "CodeError",
    "EntrypointError",
    "OutOfMemory",
    "Signal",
    "Storage",
    "Hang",
    "NonFinite",
    "Divergence",
    "Straggler",
    "Hardware",
    "DeviceError",
    "Network",
    "Outage",
    "RemoteOutage",
    "Node",
    "PodLost",
    "Image",
    "UnusableImage",
    "PathNotWritable",
    "VolumeFull",
    "StaleFile",
    "SourceError",
    "PackageError",
    "InputError",
    "OutputError",
]


class RecoveryRule(ApiModel):
    """The action to take for failures that match a condition."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "has(self.onExitCodes) != has(self.onReason)",
                "set exactly one of onExitCodes and onReason",
            ),
            Rule(
                "self.action != 'Warn' || (has(self.onReason) && "
                "self.onReason in ['Hang', 'NonFinite', 'Divergence', 'Straggler'])",
                "the action Warn needs onReason Hang, NonFinite, Divergence or Straggler, because the ranks cannot "
                "continue after other failures. Use Ignore to restart them without counting the failure.",
            ),
        )
    )
    on_exit_codes: list[Annotated[int, Field(ge=1, le=255)]] | None = Field(
        None, min_length=1, max_length=64, description="Matches if the failed rank exited with one of these codes."
    )
    on_reason: FailureReason | None = Field(
        None, description="Matches failures of this class, as shown in status.recovery.last.class."
    )
    action: Literal["Fail", "RestartGroup", "Ignore", "Warn"] = Field(
        description="Fail ends the job immediately. RestartGroup restarts all workers and counts the failure against "
        "the budget. Ignore restarts them without counting it, and keeps their pods. Warn lets the program continue "
        "with a warning, and applies only to Hang, NonFinite, Divergence and Straggler."
    )


class Budget(ApiModel):
    """Limits the number of failures from which a job recovers."""

    failures: int = Field(
        5,
        ge=0,
        le=1000,
        description="Number of failures from which the job recovers. The next one fails the job. Node loss, preemption "
        "and pod deletion do not count.",
    )
    window_seconds: int | None = Field(
        None,
        ge=1,
        le=MAX_SECONDS,
        description="Only failures within this many seconds count. If unset, all failures count.",
    )
    refill_on_progress: bool = Field(
        True,
        description="If true, earlier failures stop counting once a newer checkpoint is committed, once a "
        "recovery from memory has lasted a minute and has a newer snapshot, or after an hour without a failure. "
        "A snapshot counts only in a job that has a checkpoint.",
    )


class Recovery(ApiModel):
    """How the job responds to worker failures."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "!has(self.snapshotEverySteps) || !has(self.fromMemory) || self.fromMemory",
                "spec.recovery.snapshotEverySteps has no effect, because spec.recovery.fromMemory is false, which "
                "turns snapshots off. Remove one of the fields.",
            ),
            Rule(
                "!has(self.allowBatchChange) || !self.allowBatchChange || !has(self.requireExact) || "
                "!self.requireExact",
                "spec.recovery.requireExact would fail the job after each resize, because "
                "spec.recovery.allowBatchChange lets a resize change the result. Remove one of the fields.",
            ),
            Rule(
                "!has(self.allowIncomplete) || !self.allowIncomplete || !has(self.requireExact) || !self.requireExact",
                "spec.recovery.allowIncomplete has no effect, because spec.recovery.requireExact fails the job if any "
                "state is lost. Remove one of the fields.",
            ),
        )
    )
    from_memory: bool | None = Field(
        None,
        description="Whether the ranks take snapshots of their state in the memory of their pods, and continue from "
        "the newest one after a failure. The default is true, which applies to a Task, Hugging Face Trainer, Lightning "
        "and resumable loops. If false, all ranks restart from the newest verified checkpoint. See "
        "status.instrumentation for what applies to the job.",
        json_schema_extra=immutable(),
    )
    timeout_seconds: int | None = Field(
        None,
        ge=1,
        le=MAX_SECONDS,
        description="Seconds in which the ranks must complete a step from a snapshot. "
        "After that, the next method of recovery is tried. Any other start without a step sets the Stuck warning. "
        "Ranks that have the state "
        "and still compute get more time. The default is 120 s plus twice the time that the "
        "program took to reach its first step. Can be changed at any time.",
    )
    resume_loops: bool | None = Field(
        None,
        description="If true, the runtime finds the training loops of an unchanged script, saves their state, and "
        "continues them at the step where they stopped. The script needs no checkpoint code. The default is false, "
        "with which such a script is restarted and must resume by itself. Hugging Face Trainer and Lightning do not "
        "need this. Requires a command and the instrumentation Full.",
        json_schema_extra=immutable(),
    )
    hold_seconds: int | None = Field(
        None,
        ge=0,
        le=MAX_SECONDS,
        description="Seconds for which a job that would fail by an error of its program keeps its pods, its quota and "
        "its state, and waits for an update in the state WaitingForFix. By default, it waits only if an update fails "
        "before its first step, and then for 900 s. The chart's maxHoldSeconds limits the time. Can be changed at any "
        "time, and 0 ends the wait.",
    )
    require_exact: bool | None = Field(
        None,
        description="If true, the job fails with the reason InexactRecovery when a recovery or a resume does not "
        "restore some state, when repeated steps differ, "
        "or as soon as a test shows that state would be lost. By default it continues with other random numbers, and "
        "returns to an earlier state if anything else is lost. State that could not be checked, for which "
        "RecoveryExact is Unknown, never fails the job, and neither does a program without protection. Existing pods "
        "keep their value.",
    )
    allow_incomplete: bool | None = Field(
        None,
        description="If true, the job continues from its newest state even if that is known to be incomplete, for "
        "example without a hook or without its position in the data. The result may then be wrong. By default the job "
        "returns to a complete state, to the program's own resume or to step 0, and fails with all state kept if that "
        "would repeat more than ten minutes and more than a tenth of the planned training. A change applies from the "
        "next restart.",
    )
    allow_batch_change: bool | None = Field(
        None,
        description="If true, a script may continue with any number of workers, and its global batch then changes "
        "with that number. By default, Hugging Face Trainer and Lightning scale their gradient accumulation and run "
        "only at the sizes in status.instrumentation.workerCounts, and any other script keeps its size. A Task always "
        "keeps its global batch. A change applies from the next restart or resize.",
    )
    rules: list[RecoveryRule] | None = Field(
        None,
        max_length=32,
        description="Rules that are tried in order; the first match applies. Without a match, the ranks restart. If "
        "the fault returns without progress, the suspect pods are replaced, and then their node is left. After that, "
        "an error fails the job, and anything else continues with a warning. Errors that only a change to the job can "
        "fix, such as EntrypointError, fail it at once.",
    )
    warn_only: bool | None = Field(
        None,
        description="If true, hangs, NaN, differing replicas and stragglers only cause warnings, unless a rule matches "
        "them. The job still recovers from errors and lost pods. The default is false. Can be changed at any time.",
    )
    budget: Budget = Field(
        default_factory=lambda: Budget.model_validate({}),
        description="Limits the number of failures from which the job recovers.",
    )
    avoid_unhealthy_nodes: bool = Field(
        True,
        description="If true, new pods avoid the nodes that have a record of recent failures, if others have room. "
        "Can be changed at any time.",
    )
    hang_timeout_seconds: int | None = Field(
        None,
        ge=1,
        description="Seconds without progress after which the ranks count as hung and restart. Without it, a cut "
        "link, collectives that do not match and a deadlock are found in 20 to 45 s. Any other pause may last for "
        "120 s if ranks wait for an idle one, and otherwise for 600 s, or for three times the longest earlier pause. "
        "For a Task, the value applies to the phases of a step after the first two steps, and can only extend the "
        "limits of startup, saving and evaluation. If it is set, a script restarts even without a snapshot, and a "
        "command that reports no steps counts as hung when all its processes have been idle for this long. Existing "
        "pods keep their value, so suspend and resume the job to apply a change.",
    )
    snapshot_every_steps: int | None = Field(
        None,
        ge=1,
        description="Steps between snapshots, where 1 means every step. A failure repeats the steps since the last "
        "one. A checkpoint, a stop, a drain and a resize also take one. By default, they take 0.1 to 0.5 % "
        "of the training time, and more if the job fails often. They are turned off if they do not fit "
        "into memory (see status.instrumentation.message). status.recovery.snapshot shows their cost. Existing pods "
        "keep their value.",
    )
