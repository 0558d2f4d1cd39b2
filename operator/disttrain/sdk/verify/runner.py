"""Prepares the job of a verification and judges its records. The caller passes the function that runs it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import zip_longest
from pathlib import Path
from typing import Any

from disttrain.sdk.errors import BadInput
from disttrain.sdk.job import Job
from disttrain.sdk.run.options import DEFAULT_VOLUME, JobOptions, Manifest, apply_options
from disttrain.sdk.verify.compare import RankComparison, compare_ends, compare_repeated_steps, compare_with_baseline
from disttrain_contract.env import InstrumentationLevel
from disttrain_contract.losses import MIN_EQUAL_STEPS
from disttrain_contract.verification import (
    DEFAULT_FAULTS,
    PLAN_VARIABLE,
    PlannedFault,
    RankRecord,
    RecordKind,
    VerificationPlan,
)

MIN_STEPS = 8
"""Leaves room for a save, the steps that are repeated, and a new step after each fault."""
LOG_FILE = "output.log"
_NEVER = 1_000_000
"""An interval in steps. The ranks ask for the snapshots and checkpoints that the faults need."""
_NOT_RESTARTED = (
    "the ranks were not restarted, because there was no snapshot, a restart is not known to be safe, or the job asks "
    "for warnings only; add --resume-loops, or a rule to spec.recovery.rules"
)
_REMOVED_FIELDS = ("suspend", "ttlSecondsAfterFinished", "elastic", "outputs")


class Verdict(StrEnum):
    """The result of one fault, from the best to the worst."""

    IDENTICAL = "Identical"
    EQUIVALENT = "Equivalent"
    """The repeated steps differ only by rounding."""
    INCONCLUSIVE = "Inconclusive"
    """Nothing differs, but too little could be compared."""
    FAILED = "Failed"
    """The job has failed, has started over or has not finished in time."""
    DIFFERENT = "Different"


@dataclass(frozen=True)
class RecordedRun:
    """A job that has finished or has run out of time, and the records of its ranks."""

    job: Job
    records: Sequence[RankRecord]

    def select(self, kind: RecordKind) -> list[RankRecord]:
        """Return the records of one kind. The records of each rank are in order."""
        return [record for record in self.records if record.kind is kind]

    @property
    def ranks(self) -> list[int]:
        return sorted({record.rank for record in self.select(RecordKind.STEP)})

    @property
    def steps(self) -> list[int]:
        return sorted({record.step for record in self.select(RecordKind.STEP)})

    @property
    def failure(self) -> str:
        """Why the run is incomplete, or an empty string. The rest of a shell line may fail after a planned stop."""
        if self.job.succeeded or 0 < len(self.ranks) <= len(self.select(RecordKind.LIMIT)):
            return ""
        condition = self.job.condition("Failed") if self.job.failed else self.job.wait_condition
        return f"{condition.reason}: {condition.message}" if condition else "it did not finish within --timeout"


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultResult:
    """One row of the report.

    Attributes:
        detail: The first thing that differs, or the reason for another verdict than Identical.
        method: As in `status.recovery.last`.
        lost_steps: The number of completed steps that were repeated.
    """

    fault: PlannedFault
    after_step: int
    verdict: Verdict
    detail: str
    method: str | None
    lost_steps: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Verification:
    """The report.

    Attributes:
        untested: The features that the run gave no occasion to test.
        recovery_exact: The final status of the RecoveryExact condition.
        recovery_message: Its message.
        recoverable: The same for the Recoverable condition, unless its reason is NotProtected.
    """

    ranks: int
    steps: int
    faults: Sequence[FaultResult]
    untested: Sequence[str]
    recovery_exact: str | None
    recovery_message: str | None
    recoverable: str | None
    recoverable_message: str | None

    @property
    def verdict(self) -> Verdict:
        """The worst result. State that was not restored may change the weights after the compared steps."""
        verdicts = [result.verdict for result in self.faults]
        if not verdicts or "False" in (self.recovery_exact, self.recoverable):
            verdicts.append(Verdict.INCONCLUSIVE)
        return max(verdicts, key=list(Verdict).index)


RunFunction = Callable[[VerificationPlan, Path], RecordedRun]
"""Makes one run, and keeps its output as `LOG_FILE` in a directory that it creates."""


def verify_program(
    make_run: RunFunction, plan: VerificationPlan, directory: Path, *, has_baseline: bool = False
) -> Verification:
    """Run a program with faults, and judge each recovery.

    Args:
        make_run: Makes one run.
        plan: The plan. Without faults, it gets the kills, and SIGTERM if there is a baseline.
        directory: Receives a subdirectory for each run.
        has_baseline: Whether all steps and the final weights must also equal the steps and weights of an undisturbed
            run.

    Raises:
        BadInput: The program cannot be verified, for example because it fails without a fault.
    """
    baseline = None
    if has_baseline:
        baseline = make_run(replace(plan, faults=()), directory / "baseline")
        _check_run(baseline, directory / "baseline" / LOG_FILE)
        plan = replace(plan, steps=len(baseline.steps))
    if not plan.faults:
        plan = replace(plan, faults=(*DEFAULT_FAULTS, PlannedFault.SIGTERM) if baseline else DEFAULT_FAULTS)
    run = _drop_damaged_steps(make_run(plan, directory / "faults"))
    _check_run(run, directory / "faults" / LOG_FILE)
    undisturbed = [record for record in run.select(RecordKind.STEP) if record.incarnation == 1]
    if baseline and (noise := next(compare_with_baseline(baseline.select(RecordKind.STEP), undisturbed), "")):
        raise BadInput(
            f"two runs of the program differ even before a fault ({noise})",
            hint="leave out --baseline, or set all seeds and call torch.use_deterministic_algorithms(True)",
        )
    faults = run.select(RecordKind.FAULT)
    exact, tested = run.job.condition("RecoveryExact"), run.job.condition("Recoverable")
    if tested is not None and tested.reason == "NotProtected":  # The faults have tested the program's own resume.
        tested = None
    return Verification(
        ranks=len(run.ranks),
        steps=len(run.steps),
        faults=[_judge_fault(run, fault, following, baseline) for fault, following in zip_longest(faults, faults[1:])],
        untested=_list_untested(run, plan),
        recovery_exact=exact.status if exact else None,
        recovery_message=exact.message if exact else None,
        recoverable=tested.status if tested else None,
        recoverable_message=tested.message if tested else None,
    )


def apply_plan(job: Manifest, plan: VerificationPlan) -> Manifest:
    """Return the job of one run. It keeps its size, and neither uses remote storage nor publishes outputs.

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
    recovery = {name: value for name, value in (spec.get("recovery") or {}).items() if name != "budget"}
    if recovery.get("fromMemory") is not False:
        recovery["snapshotEverySteps"] = _NEVER
    if not recovery.get("requireExact"):  # The report must show what a recovery loses, which going back would hide.
        recovery["allowIncomplete"] = True
    checkpoint["async"] = False  # Shards are otherwise committed during some later step.
    options = JobOptions(env=(f"{PLAN_VARIABLE}={plan.encode()}",), every_steps=_NEVER)
    return apply_options(job | {"spec": spec | {"checkpoint": checkpoint, "recovery": recovery}}, options)


def _drop_damaged_steps(run: RecordedRun) -> RecordedRun:
    """Leave out the steps between an injected NaN and its detection, which a recovery must not reproduce."""
    last = {record.incarnation: record.step for record in run.records if record.fault is PlannedFault.NAN}
    kept = [r for r in run.records if r.kind is not RecordKind.STEP or r.step <= last.get(r.incarnation, r.step)]
    return replace(run, records=kept)


def _judge_fault(
    run: RecordedRun, fault: RankRecord, following: RankRecord | None, baseline: RecordedRun | None
) -> FaultResult:
    assert fault.fault is not None
    steps = [each for each in run.select(RecordKind.STEP) if not following or each.incarnation <= following.incarnation]
    before = [record for record in steps if record.incarnation <= fault.incarnation]
    after = [record for record in steps if record.incarnation > fault.incarnation]
    ranks = [
        compare_repeated_steps(*([record for record in part if record.rank == rank] for part in (before, after)))
        for rank in run.ranks
    ]
    differences = [rank.difference for rank in ranks if rank.difference]
    if baseline:
        differences += compare_with_baseline(baseline.select(RecordKind.STEP), after)
        differences += () if run.failure else compare_ends(baseline.records, run.records)  # Any fault may be the cause.
    if any(record.step == run.steps[0] for record in after):
        verdict, detail = Verdict.FAILED, _explain_new_start(run, fault)
    elif fault.fault in (PlannedFault.HANG, PlannedFault.NAN) and not after and not run.failure:
        verdict, detail = Verdict.FAILED, _NOT_RESTARTED
    elif differences:
        verdict, detail = Verdict.DIFFERENT, differences[0]
    elif run.failure and not following:
        verdict, detail = Verdict.FAILED, run.failure
    elif fault.fault is not PlannedFault.SIGTERM and all(record.step < fault.step for record in after):
        verdict, detail = Verdict.FAILED, f"the program ended without returning to step {fault.step}"
    elif baseline and any(record.weights for record in after):
        verdict, detail = Verdict.IDENTICAL, ""
    else:
        verdict, detail = _judge_agreement(ranks)
    status = run.job.status.recovery
    recoveries = [*(status.history or ()), status.last] if status else []
    return FaultResult(
        fault=fault.fault,
        after_step=fault.step,
        verdict=verdict,
        detail=detail,
        method=next((each.method for each in recoveries if each and each.incarnation == fault.incarnation), None),
        lost_steps=ranks[0].repeated_steps,
    )


def _judge_agreement(ranks: Sequence[RankComparison]) -> tuple[Verdict, str]:
    if all(rank.is_identical for rank in ranks):
        return Verdict.IDENTICAL, ""
    # Only the last stage of a pipeline has a loss.
    if doubt := next((rank.doubt for rank in ranks if rank.doubt), ""):
        return Verdict.INCONCLUSIVE, f"{doubt}, which may be rounding or lost state; try deterministic algorithms"
    if all(rank.repeated_steps for rank in ranks) and max(rank.losses.num_equal for rank in ranks) >= MIN_EQUAL_STEPS:
        rounding = max(rank.losses.rounding for rank in ranks)
        return Verdict.EQUIVALENT, f"rounding changes the weights, and the losses by at most {rounding:.1e} (relative)"
    return Verdict.INCONCLUSIVE, "too few steps with a loss were repeated; save less often, or raise --steps"


def _explain_new_start(run: RecordedRun, fault: RankRecord) -> str:
    if saves := [record.step for record in run.select(RecordKind.SAVE) if record.incarnation <= fault.incarnation]:
        return f"training started over instead of loading the save of step {saves[-1]}; load it, or add --resume-loops"
    return (
        "training started over, because nothing had been saved; add --resume-loops (and --workers 1 if the script has "
        "no process group), save earlier or raise --steps"
    )


def _list_untested(run: RecordedRun, plan: VerificationPlan) -> list[str]:
    faults = {record.fault: record.step for record in run.select(RecordKind.FAULT)}
    seen = {record.kind for record in run.records if record.step <= max(faults.values(), default=0)}
    is_tested = {
        **{str(fault): fault in faults for fault in plan.faults},
        "a save of the script": RecordKind.SAVE in seen,
        "a later epoch": RecordKind.EPOCH in seen,
        "several ranks": len(run.ranks) > 1,
    }
    return [name for name, value in is_tested.items() if not value]


def _check_run(run: RecordedRun, log: Path) -> None:
    if refused := [record.path for record in run.select(RecordKind.REFUSED_WRITE)]:
        raise BadInput(
            f"the program tried to change {refused[0]}, which is outside its scratch directory",
            hint="give it a relative output path; if that path may change, as a cache, add --writable PATH",
        )
    faults = run.select(RecordKind.FAULT)
    if run.failure and not faults:
        raise BadInput(
            f"the program does not finish even without a fault: {run.failure}",
            hint=f"see {log}. The program runs in a copy of the files that `disttrain run --list-files` shows",
        )
    if any(record.incarnation > 1 for record in faults[:1] or run.records):
        raise BadInput("the job had a failure that was not injected", hint=f"see {log}, and try again")
    steps = run.steps
    exclude = "if it continues from earlier results, leave them out with --exclude"
    if len(steps) < MIN_STEPS and not faults:
        raise BadInput(
            f"the first training call made {len(steps)} optimizer steps, but at least {MIN_STEPS} are needed",
            hint=f"let it train for longer with an optimizer of torch.optim; {exclude}",
        )
    if len(steps) > 1 and steps[0] > steps[1] - steps[0]:
        raise BadInput(f"the program's first step is step {steps[0]}, so it has loaded a checkpoint", hint=exclude)
