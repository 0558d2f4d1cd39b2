"""Tests how `disttrain verify` prepares and judges its job, with made-up records."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from disttrain.sdk.check import check
from disttrain.sdk.errors import BadInput
from disttrain.sdk.job import Job
from disttrain.sdk.run.options import JobOptions, apply_options, build_base_job
from disttrain.sdk.verify.runner import RecordedRun, Verdict, apply_plan, verify_program
from disttrain_contract.verification import (
    PLAN_VARIABLE,
    PlannedFault,
    RankRecord,
    RecordKind,
    VerificationPlan,
    decode_plan,
    decode_records,
)
from disttrain_runtime import instrumentation

PLAN = VerificationPlan(steps=20)


def make_job(reason: str = "Reason", **conditions: str) -> Job:
    common = {"reason": reason, "message": "message", "lastTransitionTime": "2030-01-01T00:00:00Z"}
    return Job({"status": {"conditions": [{"type": k, "status": v, **common} for k, v in conditions.items()]}})


def record_run(plan: VerificationPlan, *, is_noisy: bool = False, restored: int = 1) -> list[RankRecord]:
    """Return the records of two ranks with 8 steps, which recover from a fault after step 4."""

    def record_step(rank: int, incarnation: int, step: int) -> RankRecord:
        before, after = (f"{n}" + "~" * (is_noisy and incarnation > 1 and n > restored) for n in (step - 1, step))
        return RankRecord(
            kind=RecordKind.STEP, rank=rank, incarnation=incarnation, step=step, batches=(f"batch-{step}",),
            loaded_batch=f"batch-{step}", weights=(f"Net.weight {after}",) * 2, rates=("0.1",),
            losses=("1.0000001" if "~" in before else "1.0",), before_update=before, after_update=after, trained=after,
            gradient_sample="1 1.0000001" if "~" in after else "1 1.0",
            copies=(before,), changed_copies=(before,), carried_copies=(before,),
        )  # fmt: skip

    records = []
    for rank in range(2):
        records += [record_step(rank, 1, step) for step in range(1, 5 if plan.faults else 9)]
        if plan.faults:
            records += [replace(records[-1], kind=RecordKind.FAULT, fault=plan.faults[0])] if rank == 0 else []
            records += [record_step(rank, 2, step) for step in range(restored + 1, 9)]
        records.append(replace(records[-1], kind=RecordKind.END))
    return records


def verify(record=record_run, job=None, **options):
    def make_run(plan: VerificationPlan, _: Path) -> RecordedRun:
        return RecordedRun(job or make_job(Succeeded="True"), record(plan))

    return verify_program(make_run, PLAN, Path(), **options)


def change(records, steps, of="step", **fields):
    return [
        replace(r, **fields) if (r.incarnation, r.rank, r.kind) == (2, 1, of) and r.step in steps else r
        for r in records
    ]


@pytest.mark.parametrize("has_baseline", [False, True])
def test_exact_recovery_is_identical(has_baseline):
    report = verify(has_baseline=has_baseline)
    assert (report.verdict, report.faults[0].lost_steps) == (Verdict.IDENTICAL, 3)
    assert {"kill-all", "a later epoch"} <= set(report.untested)


@pytest.mark.parametrize(
    ("restored", "verdict"), [(0, "Failed"), (1, "Equivalent"), (3, "Inconclusive"), (4, "Inconclusive"), (8, "Failed")]
)
def test_rounding_passes_only_with_repeated_steps(restored, verdict):
    assert verify(lambda plan: record_run(plan, is_noisy=True, restored=restored)).verdict == verdict


@pytest.mark.parametrize("is_noisy", [False, True])
@pytest.mark.parametrize(
    ("steps", "fields", "detail"),
    [
        ([2], {"before_update": "x"}, "the weights before repeated step 2 on rank 1 were not restored"),
        ([2], {"batches": ("x",)}, "step 2 on rank 1 has another batch"),
        ([3], {"losses": ("nan",)}, "step 3 on rank 1 has the loss nan instead of 1"),
        ([4], {"rates": ("1",)}, "step 4 on rank 1 has the learning rate 1 instead of 0.1"),
        ([2, 3, 4], {"copies": ("x",)}, "not restored before step 2 on rank 1, such as an average"),
    ],
)
def test_lost_state_is_named(steps, fields, detail, is_noisy):
    report = verify(lambda plan: change(record_run(plan, is_noisy=is_noisy), steps, **fields))
    assert report.verdict is Verdict.DIFFERENT and detail in report.faults[0].detail


def test_untrained_weights_are_compared_without_rounding():
    report = verify(lambda plan: change(record_run(plan), [4], weights=("Net.weight 4", "Net.weight x")))
    assert report.faults[0].detail == "the weights after repeated step 4 on rank 1 differ: Net.weight"


@pytest.mark.parametrize(
    ("step", "fields", "detail"),
    [
        (6, {"batches": ("x",), "weights": ("Net.weight x",)}, "the batch of step 6 on rank 1"),
        (6, {"batches": ()}, "the batch of step 6 on rank 1"),
        (7, {"batches": ("x", "batch-7")}, "the batch of step 7 on rank 1"),
        (7, {"rates": ("1",)}, "the learning rate of step 7 on rank 1"),
        (7, {"weights": ("Net.weight 7", "Net.weight x")}, "the weights after step 7 on rank 1: Net.weight"),
        (8, {"step": 9}, "the undisturbed run has no step 9 on rank 1"),
        (8, {"of": "end", "weights": ("Net.weight x",)}, "the final weights on rank 1: Net.weight"),
        (8, {"of": "end", "weights": ()}, "the final weights on rank 1: they were not recorded"),
        (8, {"of": "end", "kind": RecordKind.LIMIT}, "the number of steps on rank 1"),
        (8, {"of": "end", "step": 7}, "the number of steps on rank 1"),
    ],
)
def test_baseline_shows_later_difference(step, fields, detail):
    report = verify(lambda plan: change(record_run(plan), [step], **fields), has_baseline=True)
    assert (report.verdict, report.faults[0].detail) == (Verdict.DIFFERENT, detail)


def test_baseline_needs_deterministic_program():
    with pytest.raises(BadInput, match="even before a fault"):
        verify(lambda plan: [replace(r, batches=plan.faults) for r in record_run(plan)], has_baseline=True)


def test_warm_up_and_temporary_are_ignored():
    fields = {"batches": ("warm-up", "batch-2"), "copies": ("x",)}
    assert verify(lambda plan: change(record_run(plan), [2], **fields), has_baseline=True).verdict is Verdict.IDENTICAL


def test_run_without_fault_is_inconclusive():
    assert verify(lambda _: record_run(PLAN)).verdict is Verdict.INCONCLUSIVE


@pytest.mark.parametrize(
    ("conditions", "verdict"),
    [
        ({"Failed": "True"}, "Failed"),
        ({}, "Failed"),
        ({"Succeeded": "True", "RecoveryExact": "False"}, "Inconclusive"),
        ({"Succeeded": "True", "Recoverable": "False"}, "Inconclusive"),
    ],
)
def test_status_prevents_pass(conditions, verdict):
    assert verify(job=make_job(**conditions)).verdict == verdict


def test_script_that_resumes_by_itself_can_pass():
    assert verify(job=make_job("NotProtected", Succeeded="True", Recoverable="False")).verdict == "Identical"


@pytest.mark.parametrize(
    ("records", "message"),
    [
        ([], "made 0 optimizer steps"),
        ([replace(record, incarnation=2) for record in record_run(PLAN)], "was not injected"),
        ([replace(record, step=record.step + 100) for record in record_run(PLAN)], "has loaded a checkpoint"),
        ([RankRecord(kind=RecordKind.REFUSED_WRITE, rank=0, incarnation=1, path="/out")], "tried to change /out"),
    ],
)
def test_unsuitable_program_is_refused(records, message):
    with pytest.raises(BadInput, match=message):
        verify(lambda _: records)


def test_job_has_plan_and_no_remote_storage():
    options = JobOptions(command=("python", "train.py"), image="image", remote="s3://bucket", every_seconds=60)
    plan = replace(PLAN, faults=tuple(PlannedFault))
    job = apply_plan(apply_options(build_base_job(options), options), plan)
    assert not check(job)
    assert job["spec"]["checkpoint"] == {"volume": {"size": "10Gi"}, "everySteps": 1_000_000, "async": False}
    assert job["spec"]["recovery"] == {"snapshotEverySteps": 1_000_000, "allowIncomplete": True}
    (variable,) = job["spec"]["env"]
    assert variable["name"] == PLAN_VARIABLE == instrumentation.VERIFY_VARIABLE
    assert decode_plan(variable["value"]) == plan


def test_torn_record_is_skipped():
    first, second = record_run(PLAN)[:2]
    assert decode_records(first.encode()[:40] + second.encode()) == [second]
