"""Tests the operator's part of `spec.source` and `spec.pip`, and volumes without ReadWriteMany."""

from __future__ import annotations

from typing import Any

import pytest

from disttrain.sdk.check import check
from disttrain_contract import labels
from disttrain_contract.agent_protocol import AgentState, Preparation, SourceVersion
from disttrain_contract.failures import FailureClass
from disttrain_operator.core.admission import apply_claim_access_modes
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Claim, ClaimSpec, Pod
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_operator.manifests.status import from_wire, to_wire
from support.raw_objects import make_parsed_job
from support.snapshots import (
    condition,
    dead,
    failed,
    get_assignments,
    idle,
    make_job,
    make_pod,
    make_report,
    run_plan,
    starting,
)

VOLUME = {"volume": {"size": "1Gi"}}
URL = "https://example.com/team/project.git"
ONCE = Claim(name="data", access_modes=("ReadWriteOnce",))


def preparing(index: int, activity: str = "", is_blocked: bool = False, **fields: Any) -> Pod:
    preparation = Preparation(activity=activity, is_blocked=is_blocked)
    return make_pod(index, make_report(0, AgentState.IDLE, preparation=preparation), **fields)


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"source": {"git": {"repository": URL}}, "pip": {"packages": ["peft"]}}, None),
        ({"source": {"git": {"repository": "file:///code"}}}, None),
        ({"source": {"configMap": {"name": "code"}}, "checkpoint": None}, "spec.source needs a volume"),
        ({"pip": {"packages": ["peft"]}, "checkpoint": None}, "spec.pip needs a volume"),
        ({"pip": {"packages": []}}, "set packages, requirementsFile or both"),
        ({"source": {}}, "exactly one of"),
        ({"source": {"git": {"repository": URL}, "configMap": {"name": "code"}}}, "exactly one of"),
        ({"source": {"archive": {"sha256": "../other"}}}, "must be a SHA-256 digest"),
        ({"source": {"git": {"repository": "git@example.com:team/project.git"}}}, "SSH is not supported"),
        ({"source": {"git": {"repository": "https://me:token@example.com/project"}}}, "set secretName"),
    ],
)
def test_validation(spec: dict[str, Any], message: str | None) -> None:
    spec = {"image": "image", "command": ["python", "train.py"], "checkpoint": VOLUME} | spec
    errors = check({"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": "a"}, "spec": spec})
    assert [message in error.message for error in errors] == ([True] if message else [])


def test_pod_gets_git_client_and_optional_secret() -> None:
    job = make_parsed_job(source={"git": {"repository": URL, "secretName": "login"}}, checkpoint=VOLUME)
    spec = build_pod(job, 0, 1, AgentEndpoint(url=""))["spec"]
    assert "/opt/bundle/git" in spec["initContainers"][0]["command"]
    assert {"name": "disttrain-source", "secret": {"secretName": "login", "optional": True}} in spec["volumes"]
    assert "disttrain-source" in [mount["name"] for mount in spec["containers"][0]["volumeMounts"]]


def test_preparing_pod_gets_no_assignment_and_causes_no_warning() -> None:
    pods = preparing(0, running_seconds=900.0), preparing(1, "installing"), idle(2)
    decision = run_plan(make_job(status=starting()), *pods)
    assert decision.status.state == "Preparing" and not decision.events
    assert condition(decision, ConditionType.WORKERS_READY).message == "pod mnist-1: installing"
    assert {uid: a.membership for uid, a in get_assignments(decision).items()} == {"uid-2": None}


def test_missing_config_map_causes_warning() -> None:
    decision = run_plan(make_job(workers=1, status=starting()), preparing(0, "ConfigMap code does not exist", True))
    assert [(event.reason, event.warning) for event in decision.events] == [("WaitingForSource", True)]


@pytest.mark.parametrize(("silent", "incarnation"), [(10.0, 1), (40.0, 2)])
def test_agent_has_time_to_reconnect_after_preparation(silent: float, incarnation: int) -> None:
    decision = run_plan(make_job(workers=1, status=starting()), preparing(0, connected=False, silent=silent))
    assert decision.status.incarnation == incarnation


@pytest.mark.parametrize("kind", [FailureClass.SOURCE, FailureClass.PACKAGES])
def test_failed_preparation_is_not_retried(kind: FailureClass) -> None:
    report = make_report(0, AgentState.FAILED, failure=failed("the cause", kind, code=64))
    decision = run_plan(make_job(workers=2, status=starting()), dead(0, 64, report=report), preparing(1))
    assert condition(decision, ConditionType.FAILED).reason == kind and decision.status.incarnation == 1


def test_status_has_source_version() -> None:
    version = SourceVersion(digest="sha256:ab", commit="cd")
    decision = run_plan(make_job(workers=1, status=starting()), make_pod(0, make_report(source=version)))
    assert from_wire(to_wire(decision.status)).source == version


def test_status_reports_single_node() -> None:
    claim = ClaimSpec(name="data")
    cause = "all pods run on one node, because claim data is ReadWriteOnce"
    assert cause in condition(run_plan(make_job(claim=claim), claim=ONCE), ConditionType.ADMITTED).message
    shared = run_plan(make_job(claim=claim), claim=Claim(name="data", access_modes=("ReadWriteMany",)))
    assert condition(shared, ConditionType.ADMITTED).message == "accepted: 3 workers"
    own_affinity = run_plan(make_job(claim=claim, has_pod_affinity=True), claim=ONCE)
    assert "affinity must keep all pods" in condition(own_affinity, ConditionType.ADMITTED).message
    pending = make_pod(1, waiting=("Unschedulable", "0/3 nodes are available."))
    decision = run_plan(make_job(claim=claim, status=starting()), idle(0), pending, claim=ONCE)
    assert cause in condition(decision, ConditionType.WORKERS_READY).message


def test_existing_read_write_once_claim_colocates_pods() -> None:
    job = apply_claim_access_modes(make_parsed_job(checkpoint={"volume": {"claimName": "data"}}), ONCE)
    assert "podAffinity" in build_pod(job, 0, 1, AgentEndpoint(url=""))["spec"]["affinity"]


@pytest.mark.parametrize(("workers", "reason"), [(1, "Accepted"), (2, "ClaimUnusable")])
def test_read_write_once_pod_claim(workers: int, reason: str) -> None:
    job = make_job(workers=workers, claim=ClaimSpec(name="data", size="1Gi", access_modes=("ReadWriteOncePod",)))
    assert condition(run_plan(job), ConditionType.ADMITTED).reason == reason
