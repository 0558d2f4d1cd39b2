"""Tests how `disttrain verify` plans and judges runs, with made-up records."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest

from disttrain.sdk.check import check
from disttrain.sdk.errors import BadInput
from disttrain.sdk.job import Job
from disttrain.sdk.run.options import JobOptions, apply_options, build_base_job
from disttrain.sdk.verify.runner import MIN_STEPS, RecordedRun, Verdict, apply_plan, plan_faults, verify_program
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

PLAN = VerificationPlan(steps=8)


def make_job(**conditions: str) -> Job:
    common = {"reason": "Reason", "message": "message", "lastTransitionTime": "2030-01-01T00:00:00Z"}
    return Job({"status": {"conditions": [{"type": k, "status": v, **common} for k, v in conditions.items()]}})


def record_run(plan: VerificationPlan, seed: int = 0) -> list[RankRecord]:
    """Return the records of two ranks that recover exactly."""

    def record_step(rank: int, incarnation: int, step: int) -> RankRecord:
        return RankRecord(
            kind=RecordKind.STEP, rank=rank, incarnation=incarnation, step=step, batches=(f"batch-{step}",),
            weights=(f"Net.weight {seed}-{step}", f"Net.weight {seed}-{step}"), learning_rates="0.1",
            before_update=f"{seed}-{step - 1}", after_update=f"{seed}-{step}",
        )  # fmt: skip

    records = []
    for rank in range(2):
        records += [record_step(rank, 1, step) for step in range(1, (plan.after_step or 8) + 1)]
        if plan.fault:
            records.append(RankRecord(kind=RecordKind.FAULT, rank=rank, incarnation=1))
            restored = plan.checkpoint_step or plan.snapshot_step or plan.after_step
            records += [record_step(rank, 2, step) for step in range(restored + 1, 9)]
        records.append(replace(records[-1], kind=RecordKind.END))
    return records


def verify(record=record_run, job=None):
    def make_run(plan: VerificationPlan, _: Path) -> RecordedRun:
        return RecordedRun(job if job and plan.fault else make_job(Succeeded="True"), record(plan))

    return verify_program(make_run, PLAN, Path(), lambda _: None)


def change(records, where, **fields):
    return [replace(r, **fields) if (r.incarnation, r.rank, r.kind, r.step) == (2, 1, *where) else r for r in records]


def test_exact_recovery_is_identical():
    report = verify()
    assert (report.verdict, report.nondeterminism, report.has_final_weights) == (Verdict.IDENTICAL, None, True)
    assert [row.lost_steps for row in report.faults] == [2, 2, 2, 0]


@pytest.mark.parametrize(
    ("where", "fields", "detail"),
    [
        (("step", 6), {"batches": ("x",), "weights": ("Net.weight x",)}, "the batch of step 6 on rank 1"),
        (("step", 5), {"batches": ("x",)}, "the batch of step 5 on rank 1"),
        (("step", 6), {"batches": ()}, "the batch of step 6 on rank 1"),
        (("step", 7), {"batches": ("x", "batch-7")}, "the batch of step 7 on rank 1"),
        (("step", 7), {"learning_rates": "1"}, "the learning rate of step 7 on rank 1"),
        (
            ("step", 7),
            {"weights": ("Net.weight 0-7", "Net.weight x")},
            "the weights after step 7 on rank 1: Net.weight",
        ),
        (("step", 8), {"kind": RecordKind.END}, "step 8 on rank 1 is missing"),
        (("end", 8), {"weights": ("Net.weight x",)}, "the final weights on rank 1: Net.weight"),
        (("end", 8), {"weights": ()}, "the final weights on rank 1: they were not recorded"),
        (("end", 8), {"kind": RecordKind.LIMIT}, "rank 1 continues after the last step, 8"),
    ],
)
def test_first_difference_is_named(where, fields, detail):
    report = verify(lambda plan: change(record_run(plan), where, **fields))
    assert (report.verdict, report.faults[0].detail) == (Verdict.DIFFERENT, detail)


def test_forward_pass_of_warm_up_is_ignored():
    report = verify(lambda plan: change(record_run(plan), ("step", 4), batches=("warm-up", "batch-4")))
    assert report.faults[0].verdict is Verdict.IDENTICAL


def test_missing_fault_is_inconclusive():
    report = verify(lambda _: record_run(PLAN))
    assert {(row.verdict, row.detail) for row in report.faults} == {("Inconclusive", "the fault was not injected")}


def test_fault_without_recovery_is_inconclusive():
    report = verify(lambda plan: [replace(record, incarnation=1) for record in record_run(plan)])
    assert {row.verdict for row in report.faults} == {Verdict.INCONCLUSIVE}


def test_kill_all_without_checkpoint_is_inconclusive():
    again = [replace(record, incarnation=2) for record in record_run(PLAN)]
    report = verify(lambda plan: [r for r in record_run(plan) if r.incarnation == 1] + (again if plan.fault else []))
    assert [row.fault for row in report.faults if row.verdict is Verdict.INCONCLUSIVE] == [PlannedFault.KILL_ALL]


def test_nondeterministic_program_still_shows_wrong_restore():
    seeds = count()
    report = verify(lambda plan: change(record_run(plan, next(seeds)), ("step", 4), before_update="x"))
    assert report.nondeterminism == "the weights after step 1 on rank 0: Net.weight"
    assert report.faults[0].detail == "the weights that were restored before step 4 on rank 1"
    assert report.faults[1].verdict is Verdict.INCONCLUSIVE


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


@pytest.mark.parametrize(
    ("records", "message"),
    [
        ([], "made 0 optimizer steps"),
        (record_run(PLAN) * 2, "second training call after 8 steps"),
        ([replace(record, step=record.step + 100) for record in record_run(PLAN)], "has loaded a checkpoint"),
        ([RankRecord(kind=RecordKind.REFUSED_WRITE, rank=0, incarnation=1, path="/out")], "tried to change /out"),
    ],
)
def test_unsuitable_program_is_refused(records, message):
    with pytest.raises(BadInput, match=message):
        verify(lambda _: records)


@pytest.mark.parametrize("steps", range(MIN_STEPS, MIN_STEPS + 4))
def test_step_follows_each_fault(steps):
    assert all(plan.checkpoint_step < plan.after_step < steps for plan in plan_faults(PLAN, range(1, steps + 1), 2))


@pytest.mark.parametrize("steps", range(MIN_STEPS, 24))
def test_kill_of_one_rank_repeats_steps(steps):
    for plan in plan_faults(PLAN, range(1, steps + 1), 2)[:2]:
        assert plan.snapshot_step < plan.after_step < 2 * plan.snapshot_step
        job = apply_plan(build_base_job(JobOptions(command=("python", "train.py"), image="image")), plan)
        assert job["spec"]["recovery"] == {"snapshotEverySteps": plan.snapshot_step}


def test_job_has_plan_and_no_remote_storage():
    options = JobOptions(command=("python", "train.py"), image="image", remote="s3://bucket", every_seconds=60)
    plan = plan_faults(PLAN, range(1, 9), ranks=1)[1]
    job = apply_plan(apply_options(build_base_job(options), options), plan)
    assert not check(job)
    assert job["spec"]["checkpoint"] == {"volume": {"size": "10Gi"}, "everySteps": 5, "async": False}
    assert job["spec"]["recovery"] == {"fromMemory": False}
    (variable,) = job["spec"]["env"]
    assert variable["name"] == PLAN_VARIABLE == instrumentation.VERIFY_VARIABLE
    assert decode_plan(variable["value"]) == plan


def test_torn_record_is_skipped():
    first, second = record_run(PLAN)[:2]
    assert decode_records(first.encode()[:40] + second.encode()) == [second]
