"""Tests the operator's part of `spec.checkpoint.resume`."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract import env
from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Progress, Restore
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Claim, ClaimSpec, Rule, RuleAction, Status
from disttrain_operator.core.plan import Plan
from disttrain_operator.manifests import run, status
from disttrain_operator.parsing import observe_pod
from support.raw_objects import make_parsed_job, make_raw_pod, waiting
from support.snapshots import (
    NOW,
    condition,
    crashed,
    dead,
    failed,
    get_assignments,
    idle,
    make_checkpoint,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
    starting,
)

DIGEST = "sha256:" + "ab" * 32
PATH = "/checkpoints/mnist/checkpoints/step-00000060"
INHERITED = Restore(step=60, source="volume", digest=DIGEST, inherited_path=PATH)


def plan_job(state: Status, *pods: Any, **spec: Any) -> Plan:
    job = make_job(workers=len(pods), status=state, claim=ClaimSpec(name="data"), **spec)
    return run_plan(job, *pods, claim=Claim(name="data"))


def finish_job(state: Status, step: int, restore: Restore, **more: Any) -> Plan:
    report = make_report(state.incarnation, AgentState.FINISHED, step, restore=restore, **more)
    return plan_job(state, dead(0, 0, "Completed", report))


@pytest.mark.parametrize("rules", [(), (Rule(action=RuleAction.IGNORE, exit_codes=frozenset({64})),)])
def test_changed_run_fails_without_retry(rules: tuple[Rule, ...]) -> None:
    refusal = failed("args had [--lr 1] and now have [--lr 2]", FailureClass.RUN_CHANGED, code=64)
    peer = failed("connection closed", FailureClass.NETWORK, rank=1, ago=1.0)
    decision = plan_job(running(), crashed(0, failure=refusal), crashed(1, failure=peer), rules=rules)
    result = condition(decision, ConditionType.FAILED)
    assert result.reason == "RunChanged" and result.message.startswith(refusal.message)
    assert (decision.status.incarnation, decision.status.attempts) == (1, 0)


def test_zero_steps_are_reported_with_the_model_path() -> None:
    decision = finish_job(running(), 60, INHERITED)
    result = condition(decision, ConditionType.SUCCEEDED)
    assert (result.status, result.reason) == ("True", "NothingToTrain")
    assert result.message.startswith("trained 0 steps") and PATH in result.message
    wire = status.to_wire(decision.status)
    assert wire["checkpoint"] == {"inheritedStep": 60, "inheritedPath": PATH}
    assert status.from_wire(wire).inherited_path == PATH


def test_zero_steps_with_resume_always_warn_about_other_arguments() -> None:
    report = make_report(1, AgentState.FINISHED, 60, restore=INHERITED)
    for always in (True, False):
        decision = plan_job(running(), dead(0, 0, "Completed", report), resumes_always=always)
        assert ("may have been trained with" in condition(decision, ConditionType.SUCCEEDED).message) is always
    assert make_parsed_job(checkpoint={"volume": {"size": "1Gi"}, "resume": "Always"}).spec.resumes_always


def test_zero_steps_are_reported_after_a_recovery_from_memory() -> None:
    decision = finish_job(running(2, inherited_step=60, inherited_path=PATH), 60, Restore(step=60, source="memory"))
    assert condition(decision, ConditionType.SUCCEEDED).reason == "NothingToTrain"


def test_job_that_trained_does_not_report_zero_steps() -> None:
    continued = finish_job(running(), 90, INHERITED, checkpoint=make_checkpoint(90))
    own_unreported_commit = finish_job(
        running(2, inherited_step=20, inherited_path=PATH), 60, replace(INHERITED, inherited_path="")
    )
    for decision in (continued, own_unreported_commit):
        assert (
            condition(decision, ConditionType.SUCCEEDED).reason == "WorkersFinished"
            and decision.status.inherited_path is None
        )


def test_fresh_start_names_the_archive() -> None:
    restore = Restore(step=0, source="none", archive_path="/checkpoints/mnist/previous/before-job-uid")
    status = plan_job(running(), make_pod(0, make_report(restore=restore))).status
    assert status.restore_reason == "StartedFresh" and restore.archive_path in status.restore_message


def test_first_start_waits_for_the_image_digest() -> None:
    assert get_assignments(plan_job(starting(), idle(0, image_digest=None), idle(1)))["uid-0"].membership is None
    assert get_assignments(plan_job(starting(), idle(0), idle(1, image_digest=None)))["uid-0"].membership is None
    assignments = get_assignments(plan_job(starting(), idle(0, image_digest=DIGEST), idle(1)))
    assert [a.membership.image_digest for a in assignments.values()] == [DIGEST, DIGEST]


def test_recovery_does_not_wait_for_the_image_digest() -> None:
    pod = idle(0, image_digest=None)
    assert get_assignments(plan_job(starting(2, progress=Progress(step=5)), pod))["uid-0"].membership is not None
    assert get_assignments(plan_job(starting(2, first_run=NOW), pod, runs_task=False))["uid-0"].membership is not None


@pytest.mark.parametrize(
    ("state", "image_id", "digest"),
    [
        ({"running": {}}, f"registry.example:5000/trainer@{DIGEST}", DIGEST),
        ({"running": {}}, f"docker-pullable://trainer@{DIGEST}", DIGEST),
        ({"running": {}}, DIGEST, DIGEST),
        ({"running": {}}, "", ""),
        (waiting("ContainerCreating"), "", None),
    ],
)
def test_image_digest_is_read_from_the_pod(state: dict[str, Any], image_id: str, digest: str | None) -> None:
    pod = make_raw_pod(container=state)
    pod["status"]["containerStatuses"][0]["imageID"] = image_id
    assert observe_pod.parse_pod(pod).image_digest == digest


def build_env(*variables: dict[str, Any], **checkpoint: str) -> dict[str, str]:
    job = make_parsed_job(
        command=None, entrypoint="a:b", env=list(variables), checkpoint={"volume": {"size": "1Gi"}, **checkpoint}
    )
    return {
        v["name"]: v.get("value", "") for v in run.container_env(job, "mnist-0", 0, operator_url="", operator_ca="")
    }


def test_pod_gets_hashes_of_literal_env_values() -> None:
    secret = {"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "s3", "key": "id"}}}
    first, second = (
        build_env({"name": "MODE", "value": value}, {"name": "EMPTY"}, secret) for value in ("fast", "slow")
    )
    old, new = (json.loads(variables[env.ENV_HASHES]) for variables in (first, second))
    assert old.keys() == {"MODE", "EMPTY"} and old["MODE"] != new["MODE"] and old["EMPTY"] == new["EMPTY"]
    assert "fast" not in first[env.ENV_HASHES] and first[env.IMAGE] == "trainer:1"


def test_only_a_non_default_policy_is_sent_to_the_image() -> None:
    assert "resume" not in build_env(resume="IfUnfinished")[env.RUN]
    assert "IfUnchanged" in build_env(resumeFromStep=3)[env.RUN]
    assert env.run_from_json(build_env(resume="Never")[env.RUN]).checkpoint.resume == "Never"


def test_unreported_checkpoint_is_the_result() -> None:
    restore = Restore(step=120, source="volume", checkpoint=make_checkpoint(120, 1))
    decision = finish_job(running(2, checkpoint=make_checkpoint(30, 1)), 120, restore)
    assert decision.status.checkpoint == restore.checkpoint
