"""Plans the runs of a verification and judges their results. The caller passes the function that makes a run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import Any

from disttrain.sdk.errors import BadInput
from disttrain.sdk.job import Job
from disttrain.sdk.run.options import DEFAULT_VOLUME, JobOptions, Manifest, apply_options
from disttrain.sdk.verify.compare import Aspect, Traces, build_traces, find_differences, list_recorded_aspects
from disttrain_contract.env import InstrumentationLevel
from disttrain_contract.verification import PLAN_VARIABLE, PlannedFault, RankRecord, RecordKind, VerificationPlan

MIN_STEPS = 6
"""Leaves room for a checkpoint, two steps that are lost, and a new step."""
LOG_FILE = "output.log"
_INTEGRATIONS = ("Trainer", "Lightning", "Loop", "Task")
_REMOVED_FIELDS = ("suspend", "ttlSecondsAfterFinished", "elastic")


class Verdict(StrEnum):
    """The result of one fault."""

    IDENTICAL = "Identical"
    DIFFERENT = "Different"
    FAILED = "Failed"
    """The job has failed or has not finished in time."""
    INCONCLUSIVE = "Inconclusive"
    """Nothing differs, but the weights cannot be compared or the fault has not tested what it should."""


@dataclass(frozen=True)
class RecordedRun:
    """A job that has finished or has run out of time, and the records of its ranks."""

    job: Job
    records: Sequence[RankRecord]

    @cached_property
    def traces(self) -> Traces:
        return build_traces(self.records)

    @property
    def failure(self) -> str:
        """Why the run is incomplete, or an empty string. The rest of a shell line may fail after a planned stop."""
        if self.job.succeeded or (self.traces and all(trace.is_stopped for trace in self.traces.values())):
            return ""
        condition = self.job.condition("Failed") if self.job.failed else self.job.wait_condition
        return f"{condition.reason}: {condition.message}" if condition else "it did not finish within --timeout"


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultResult:
    """One row of the report.

    Attributes:
        detail: The first thing that differs, or the reason for another verdict than Identical.
        method: `status.recovery.last.method`.
        recover_seconds: The time from the failure to the first new step, according to the status.
        lost_steps: The steps that were repeated, according to the records.
        recovery_exact: The status of the RecoveryExact condition.
        recovery_message: Its message.
        recoverable: The status of the Recoverable condition.
        recoverable_message: Its message.
    """

    fault: PlannedFault
    after_step: int
    verdict: Verdict
    detail: str
    method: str | None
    recover_seconds: float | None
    lost_steps: int | None
    recovery_exact: str | None
    recovery_message: str | None
    recoverable: str | None
    recoverable_message: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Verification:
    """The report.

    Attributes:
        steps: The number of steps that were compared.
        has_final_weights: Whether the program has finished, so that the weights with which it ends were recorded.
        nondeterminism: The first difference between two undisturbed runs, or None.
        compared: What was recorded, and was equal in those runs.
    """

    ranks: int
    steps: int
    has_final_weights: bool
    nondeterminism: str | None
    compared: Sequence[Aspect]
    faults: Sequence[FaultResult]

    @property
    def verdict(self) -> Verdict:
        """The worst result. State that was not restored may change the weights after the compared steps."""
        verdicts = {result.verdict for result in self.faults}
        if any("False" in (result.recovery_exact, result.recoverable) for result in self.faults):
            verdicts.add(Verdict.INCONCLUSIVE)
        order = (Verdict.DIFFERENT, Verdict.FAILED, Verdict.INCONCLUSIVE)
        return next((verdict for verdict in order if verdict in verdicts), Verdict.IDENTICAL)


RunFunction = Callable[[VerificationPlan, Path], RecordedRun]
"""Makes one run, and keeps its output as `LOG_FILE` in a directory that it creates."""


def verify_program(
    make_run: RunFunction, plan: VerificationPlan, directory: Path, on_progress: Callable[[str], None]
) -> Verification:
    """Run a program twice without a fault, and once with each fault.

    Args:
        make_run: Makes one run.
        plan: The plan of an undisturbed run.
        directory: Receives a subdirectory for each run.
        on_progress: Called with each message for the user.

    Raises:
        BadInput: The program cannot be verified, for example because it fails without a fault.
    """

    def run(name: str, run_plan: VerificationPlan) -> RecordedRun:
        on_progress(f"running {name}" + (f" after step {run_plan.after_step}" if run_plan.fault else ""))
        result = make_run(run_plan, directory / name)
        _check_writes(result)
        if run_plan.fault is None:
            _check_undisturbed(result, directory / name / LOG_FILE)
        return result

    expected = run("undisturbed-1", plan).traces
    recorded = list_recorded_aspects(expected)
    noise = find_differences(expected, run("undisturbed-2", plan).traces, recorded)
    compared = [aspect for aspect in recorded if all(difference.aspect is not aspect for difference in noise)]
    steps = min((list(trace.steps) for trace in expected.values()), key=len)
    plans = plan_faults(plan, steps, len(expected))
    return Verification(
        ranks=len(expected),
        steps=len(steps),
        has_final_weights=all(trace.end is not None and trace.end.weights for trace in expected.values()),
        nondeterminism=noise[0].description if noise else None,
        compared=compared,
        faults=[judge_fault(each, run(str(each.fault), each), expected, compared) for each in plans],
    )


def plan_faults(plan: VerificationPlan, steps: Sequence[int], ranks: int) -> list[VerificationPlan]:
    """Return a plan for each fault, given the numbers of at least `MIN_STEPS` steps."""
    # An odd step is rarely the end of an epoch or of another cycle, where a recovery has less to restore.
    middle = (len(steps) // 2 | 1) - 1
    one_rank = [
        # Two steps are repeated, unless a second snapshot would then come before the fault.
        replace(plan, fault=fault, after_step=steps[index], snapshot_step=steps[max(index - 2, (index + 1) // 2)])
        for fault, index in ((PlannedFault.KILL_RANK, middle), (PlannedFault.KILL_RANK_ZERO, middle + 1))
    ]
    return [
        *(one_rank if ranks > 1 else one_rank[:1]),
        replace(plan, fault=PlannedFault.KILL_ALL, after_step=steps[middle + 2], checkpoint_step=steps[middle]),
        replace(plan, fault=PlannedFault.SIGTERM, after_step=steps[middle - 1]),
    ]


def apply_plan(job: Manifest, plan: VerificationPlan) -> Manifest:
    """Return the job of one run. It keeps its size, and does not use remote storage.

    Raises:
        BadInput: The job has switched off the instrumentation, or has only a bucket.
    """
    if job["spec"].get("instrumentation") == InstrumentationLevel.NONE:
        raise BadInput("spec.instrumentation is None, so no steps can be recorded", hint="use Observe or Full")
    spec = {name: value for name, value in job["spec"].items() if name not in _REMOVED_FIELDS}
    checkpoint: dict[str, Any] = dict(spec.get("checkpoint") or {"volume": DEFAULT_VOLUME})
    if checkpoint.pop("remote", None) and not checkpoint.get("volume"):
        raise BadInput(
            "verify needs a volume, because a pod that it kills would lose its records, but the job has only a bucket",
            hint="add spec.checkpoint.volume to verify the program, or test the job as it is with kubectl delete pod",
        )
    recovery: dict[str, Any] = dict(spec.get("recovery") or {})
    if plan.snapshot_step and recovery.get("fromMemory") is not False:
        spec["recovery"] = recovery | {"snapshotEverySteps": plan.snapshot_step}
    if plan.checkpoint_step:
        recovery.pop("snapshotEverySteps", None)
        spec["recovery"] = recovery | {"fromMemory": False}  # A snapshot outlives all ranks, and would be used instead.
        checkpoint["async"] = False  # Shards are otherwise committed during some later step.
    options = JobOptions(env=(f"{PLAN_VARIABLE}={plan.encode()}",), every_steps=plan.checkpoint_step or None)
    return apply_options(job | {"spec": spec | {"checkpoint": checkpoint}}, options)


def judge_fault(plan: VerificationPlan, run: RecordedRun, expected: Traces, compared: Sequence[Aspect]) -> FaultResult:
    """Compare a run that had a fault with the undisturbed one."""
    assert plan.fault is not None
    verdict, detail = _decide_verdict(plan.fault, run, expected, compared)
    last = run.job.status.recovery.last if run.job.status.recovery else None
    exact = run.job.condition("RecoveryExact")
    tested = run.job.condition("Recoverable")
    return FaultResult(
        fault=plan.fault,
        after_step=plan.after_step,
        verdict=verdict,
        detail=detail,
        method=last.method if last else None,
        recover_seconds=last.recover_seconds if last else None,
        lost_steps=max(trace.lost_steps for trace in run.traces.values()) if _has_recovered(run) else None,
        recovery_exact=exact.status if exact else None,
        recovery_message=exact.message if exact else None,
        recoverable=tested.status if tested else None,
        recoverable_message=tested.message if tested else None,
    )


def _decide_verdict(
    fault: PlannedFault, run: RecordedRun, expected: Traces, compared: Sequence[Aspect]
) -> tuple[Verdict, str]:
    if run.failure:
        return Verdict.FAILED, run.failure
    if differences := find_differences(expected, run.traces, compared):
        return Verdict.DIFFERENT, differences[0].description
    targets = len(expected) if fault in (PlannedFault.KILL_ALL, PlannedFault.SIGTERM) else 1
    if sum(record.kind is RecordKind.FAULT for record in run.records) < targets:
        return Verdict.INCONCLUSIVE, "the fault was not injected"
    if not _has_recovered(run):
        return Verdict.INCONCLUSIVE, "no step followed a recovery; raise --steps"
    if fault is PlannedFault.KILL_ALL and any(trace.has_started_over for trace in run.traces.values()):
        return Verdict.INCONCLUSIVE, "it started over, so no checkpoint was tested; save earlier or raise --steps"
    instrumentation = run.job.status.instrumentation
    has_integration = instrumentation is not None and instrumentation.integration in _INTEGRATIONS
    if has_integration and any(trace.has_started_over for trace in run.traces.values()):
        return Verdict.INCONCLUSIVE, "it started over, so no restore was tested"
    if Aspect.WEIGHTS not in compared:
        return Verdict.INCONCLUSIVE, "no difference in what could be compared"
    return Verdict.IDENTICAL, ""


def _has_recovered(run: RecordedRun) -> bool:
    return len({record.incarnation for record in run.records if record.kind is RecordKind.STEP}) > 1


def _check_writes(run: RecordedRun) -> None:
    if refused := [record.path for record in run.records if record.kind is RecordKind.REFUSED_WRITE]:
        raise BadInput(
            f"the program tried to change {refused[0]}, which is outside its scratch directory",
            hint="give it a relative output path; if the runs may share that path, as a cache, add --writable PATH",
        )


def _check_undisturbed(run: RecordedRun, log: Path) -> None:
    if run.failure:
        raise BadInput(
            f"the program does not finish even without a fault: {run.failure}",
            hint=f"see {log}. The program runs in a copy of the files that `disttrain run --list-files` shows",
        )
    if _has_recovered(run):
        raise BadInput("the job had a failure that was not injected", hint=f"see {log}, and try again")
    steps = min(([record.step for record in trace.attempts] for trace in run.traces.values()), key=len, default=[])
    exclude = "if it continues from earlier results, leave them out with --exclude"
    if len(steps) < MIN_STEPS:
        raise BadInput(
            f"the program made {len(steps)} optimizer steps, but at least {MIN_STEPS} are needed",
            hint=f"let it train for longer with an optimizer of torch.optim; {exclude}",
        )
    if count := next((count for count, (a, b) in enumerate(pairwise(steps), 1) if b <= a), None):
        raise BadInput(
            f"the program starts a second training call after {count} steps, but only the first can be verified",
            hint=f"pass --steps {count - 1}" if count > MIN_STEPS else "let the first call train for longer",
        )
    if steps[0] > steps[1] - steps[0]:
        raise BadInput(f"the program's first step is step {steps[0]}, so it has loaded a checkpoint", hint=exclude)
