"""Tests the parsing of jobs and claims."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.model import CleanPodPolicy, Job, RuleAction
from disttrain_operator.parsing import observe
from support.raw_objects import make_parsed_job, make_raw_job


def test_basic_fields() -> None:
    job = make_parsed_job(workers=4, suspend=True, activeDeadlineSeconds=60, cleanPodPolicy="All")
    assert (job.namespace, job.name, job.uid, job.generation) == ("team", "mnist", "job-uid", 1)
    assert (job.spec.workers, job.spec.processes, job.spec.suspend) == (4, None, True)
    assert job.spec.active_deadline == timedelta(seconds=60) and job.spec.clean_pod_policy is CleanPodPolicy.ALL
    assert job.invalid is None


def test_standby_and_min_workers() -> None:
    elastic = {"minWorkers": 2, "maxWorkers": 4}
    spec = make_parsed_job(workers=3, standby=2, elastic=elastic, recovery={"allowBatchChange": True}).spec
    assert (spec.standby, spec.min_workers) == (2, 2)
    plain = make_parsed_job(workers=3).spec
    assert (plain.standby, plain.min_workers) == (0, None)


def test_only_task_reports_steps() -> None:
    assert make_parsed_job(entrypoint="digits.task:build").spec.runs_task
    assert not make_parsed_job(command=["python", "train.py"]).spec.runs_task


def test_full_sharding_needs_checkpoint_for_resize() -> None:
    rewinds = {
        s: make_parsed_job(strategy={"parallelism": {"shard": s}}).spec.resize_needs_checkpoint
        for s in ("full", "hybrid")
    }
    assert rewinds == {"full": True, "hybrid": False}


def test_hybrid_sharding_has_one_worker_per_stage() -> None:
    strategies = {s: {"parallelism": {"shard": s, "pipeline": {"stages": 3}}} for s in ("full", "hybrid")}
    assert {s: make_parsed_job(strategy=c).spec.workers_per_replica for s, c in strategies.items()} == {
        "full": None,
        "hybrid": 3,
    }


def test_recovery_rules_and_budget() -> None:
    rules = [{"onExitCodes": [3, 4], "action": "Fail"}, {"onReason": "OutOfMemory", "action": "Ignore"}]
    spec = make_parsed_job(recovery={"rules": rules, "budget": {"failures": 0}}).spec
    assert spec.max_failures == 0
    assert (spec.rules[0].action, spec.rules[0].exit_codes) == (RuleAction.FAIL, frozenset({3, 4}))
    assert spec.rules[1].reason is FailureClass.OOM


def test_existing_and_requested_claims() -> None:
    given_one = make_parsed_job(checkpoint={"volume": {"claimName": "data"}}).spec.claim
    made = make_parsed_job(checkpoint={"volume": {"size": "2Gi", "storageClassName": "fast"}, "keep": 7}).spec
    assert given_one is not None and (given_one.name, given_one.size) == ("data", None)
    assert made.claim is not None and made.keep == 7
    assert (made.claim.name, made.claim.size, made.claim.storage_class) == ("mnist-checkpoints", "2Gi", "fast")


def test_processes_per_worker() -> None:
    assert make_parsed_job(processesPerWorker=2).spec.processes == 2
    assert make_parsed_job(processesPerWorker="auto").spec.processes is None


def test_unknown_field_is_reported_and_rest_is_parsed() -> None:
    job = make_parsed_job(workers=5, telepathy=True)
    assert job.invalid is not None
    assert "spec.telepathy" in job.invalid and "upgrade the operator" in job.invalid
    assert job.spec.workers == 5, "a running job must keep its workers"


def test_wrong_type_is_reported() -> None:
    job = make_parsed_job(workers="three")
    assert job.invalid is not None and "spec.workers" in job.invalid


def test_managed_by_is_parsed_in_invalid_spec() -> None:
    assert make_parsed_job(managedBy="other.io/controller", workers="three").spec.managed_by == "other.io/controller"


def test_deletion_timestamp() -> None:
    obj = make_raw_job()
    obj["metadata"]["deletionTimestamp"] = "2030-01-01T00:00:00Z"
    assert observe.parse_job(obj).deleting


JUNK = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=12,
)
FIELDS = st.sampled_from(
    [
        "image",
        "command",
        "args",
        "workers",
        "processesPerWorker",
        "resources",
        "volumes",
        "env",
        "checkpoint",
        "recovery",
        "template",
        "strategy",
        "tolerations",
    ]
)


@given(st.dictionaries(FIELDS, JUNK, max_size=5), JUNK)
def test_arbitrary_input_does_not_raise(spec: dict[str, Any], status: Any) -> None:
    obj = make_raw_job()
    obj["spec"] |= spec
    obj["status"] = status
    assert isinstance(observe.parse_job(obj), Job)


@given(JUNK)
def test_arbitrary_spec_is_invalid(junk: Any) -> None:
    obj = make_raw_job() | {"spec": junk}
    assert observe.parse_job(obj).invalid is not None


@pytest.mark.parametrize("obj", [{}, {"metadata": None}, {"metadata": {"labels": 7}, "spec": []}])
def test_empty_object_is_invalid(obj: dict[str, Any]) -> None:
    assert observe.parse_job(obj).invalid is not None


def test_bound_claim_has_granted_modes() -> None:
    obj = {
        "metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteMany"]},
        "status": {"phase": "Bound", "accessModes": ["ReadOnlyMany"], "capacity": {"storage": "1Gi"}},
    }  # fmt: skip
    claim = observe.parse_claim(obj)
    assert (claim.phase, claim.access_modes, claim.capacity_bytes) == ("Bound", ("ReadOnlyMany",), 1 << 30)


def test_pending_claim_has_requested_modes() -> None:
    claim = observe.parse_claim({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"]}})
    assert (claim.phase, claim.access_modes, claim.capacity_bytes) == ("Pending", ("ReadWriteOnce",), None)


def test_huge_numbers_do_not_raise() -> None:
    """An older CRD had no upper bounds."""
    for huge in (2**31, 10**14, 2**63 - 1):
        spec = {"activeDeadlineSeconds": huge, "startupDeadlineSeconds": huge, "ttlSecondsAfterFinished": huge}
        job = make_parsed_job(
            **spec, recovery={"budget": {"windowSeconds": huge}}, resources={"limits": {"memory": "1e5000"}}
        )
        assert job.spec.active_deadline == timedelta(seconds=2**31 - 1) and job.invalid is not None


def test_oversized_spec_is_rejected_and_dropped() -> None:
    """Hundreds of such jobs would exhaust the operator's memory."""
    long = [{"name": f"A{n}", "value": "x" * 30_000} for n in range(10)]
    obj = make_parsed_job(env=long)
    assert obj.invalid is not None and obj.invalid.startswith("spec is 293 KiB as JSON, but the limit is 256 KiB")
    assert obj.template.spec == {} and obj.spec.workers == make_parsed_job().spec.workers


def test_only_a_changed_spec_is_parsed_again() -> None:
    first = observe.parse_job(make_raw_job(image="a"))
    assert observe.parse_job(make_raw_job(image="a"), first).template is first.template
    assert observe.parse_job(make_raw_job(image="b"), first).template.trainer.image == "b"


def test_queue_name_takes_precedence_over_label() -> None:
    def parse(label: str, previous: Job | None = None, **spec: str) -> Job:
        meta = {"name": "a", "uid": "1", "labels": {"kueue.x-k8s.io/queue-name": label}}
        return observe.parse_job({"metadata": meta, "spec": {"image": "i", "command": ["x"], **spec}}, previous)

    assert parse("a", queueName="b").spec.queue == "b"
    assert parse("b", parse("a")).spec.queue == "b"
    assert parse("", parse("a")).spec.queue is None


def test_worker_count_beyond_the_schema_is_bounded() -> None:
    job = observe.parse_job(make_raw_job(workers=2**31))
    assert job.invalid is not None and job.spec.workers == 1024
