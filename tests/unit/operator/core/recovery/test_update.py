"""Tests updates of a job's code, and the hold. `CommandJob` restarts the operator before every plan."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from disttrain_contract.agent_protocol import VERSION, AgentState, SourceVersion
from disttrain_contract.env import PipConfig, RunConfig, SourceConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Finding, Instrumentation, RecoveryMode, Restore
from disttrain_contract.state_source import StateSource
from disttrain_operator.core.actions import DeletePod, Plan, RefreshMounts
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.model import (
    ClaimSpec,
    CodeSpec,
    ContainerExit,
    Pod,
    Rule,
    RuleAction,
    TimeBucket,
    Tolerance,
)
from disttrain_operator.core.reporting.summary import list_problems
from disttrain_operator.manifests.status import from_wire, to_wire
from disttrain_operator.parsing.observe import parse_job
from support import api_objects
from support.snapshots import (
    CommandJob,
    condition,
    created_indices,
    failed,
    get_assignments,
    later,
    make_pod,
    make_report,
    run_plan,
    warning,
)

TRAINER = Instrumentation(integration="Trainer", recovery=RecoveryMode.MEMORY)
TYPO = "AttributeError: no attribute 'logits'"
FAIL_AT_ONCE = (Rule(action=RuleAction.FAIL, reason=FailureClass.CODE),)


class UpdatedJob(CommandJob):
    """A Trainer job at step 25, whose code is in a ConfigMap."""

    def __init__(self, code: CodeSpec | None = None, **spec: Any) -> None:
        super().__init__(**{"claim": ClaimSpec(name="claim"), **spec})
        run = RunConfig(command=("python", "train.py"), source=SourceConfig(config_map="code"))
        self.job = replace(self.job, run=run, code=code or CodeSpec(digest="first", pod_digest="pods"))
        self.plan(10, *self.pods(AgentState.RUNNING, step=25, source=SourceVersion(digest="old")))

    def plan(self, seconds: float, *pods: Pod) -> Plan:
        decision = run_plan(self.job, *pods, now=later(seconds), max_hold=timedelta(hours=1))
        self.job = replace(self.job, status=from_wire(to_wire(decision.status)))
        self.events += decision.events
        return decision

    def pods(self, state: AgentState = AgentState.IDLE, incarnation: int = 0, **report: Any) -> list[Pod]:
        report = {"instrumentation": TRAINER, "has_snapshot": True, **report}
        reported = make_report(incarnation or self.status.incarnation, state, **report)
        return [make_pod(index, reported, node=f"node-{index}") for index in range(2)]

    def edit(self, digest: str = "second", **code: Any) -> None:
        run = replace(self.job.run, args=(f"--{digest}",))
        self.job = replace(self.job, run=run, code=replace(self.job.code, digest=digest, **code))

    def crash(self, seconds: float, kind: FailureClass = FailureClass.CODE, **report: Any) -> Plan:
        return self.plan(seconds, *self.pods(AgentState.FAILED, failure=failed(TYPO, kind, ago=30), **report))


def hold(**spec: Any) -> UpdatedJob:
    job = UpdatedJob(**{"hold": timedelta(minutes=10), "rules": FAIL_AT_ONCE, **spec})
    job.crash(20, step=25)
    return job


def list_memberships(decision: Plan) -> list[Any]:
    return [each.membership for each in get_assignments(decision).values() if each.membership is not None]


def test_update_of_a_running_job_is_a_planned_restart() -> None:
    job = UpdatedJob()
    old = job.pods(AgentState.RUNNING, step=30)
    job.edit()
    assert not job.plan(20, *old).actions
    assert (job.status.state, job.status.incarnation, job.status.revision.number) == ("Updating", 2, 1)
    assert [(each.planned, each.membership) for each in get_assignments(job.plan(21, *old)).values()] == 2 * [
        (True, None)
    ]
    # The source is shared, so no pod may replace it while the ranks of another one run.
    assert not list_memberships(job.plan(22, job.pods()[0], old[1]))
    first, _ = list_memberships(job.plan(23, *job.pods(source=SourceVersion(digest="old"))))
    assert (first.revision.args, first.revision.is_pending, first.source) == (("--second",), True, StateSource.NEWEST)
    assert job.status.source is None
    restored = {"restore": Restore(step=30, source="memory"), "revision": 1, "source": SourceVersion(digest="new")}
    job.plan(24, *job.pods(AgentState.RUNNING, step=30, **restored))
    assert job.status.revision.is_pending
    job.plan(25, *job.pods(AgentState.RUNNING, step=31, **restored))
    assert (job.status.state, job.status.source.digest, job.status.revision.is_pending) == ("Running", "new", False)
    assert (job.status.recoveries, job.status.attempts, job.status.replacing) == (0, 0, ())


def test_job_without_a_hold_fails() -> None:
    assert hold(hold=None).status.state == "Failed"


@pytest.mark.parametrize("spec", [{"claim": None}, {"claim": None, "is_remote_only": True}])
def test_job_that_cannot_be_updated_is_not_held(spec: dict[str, Any]) -> None:
    assert hold(**spec).status.state == "Failed"


def test_failure_that_no_code_can_fix_is_not_held() -> None:
    job = UpdatedJob(hold=timedelta(minutes=10))
    job.crash(20, FailureClass.VOLUME_FULL)
    assert job.status.state == "Failed"


def test_held_job_keeps_its_pods_and_then_fails_with_its_error() -> None:
    job = hold()
    decision = job.plan(21, *job.pods())
    running = condition(decision, ConditionType.RUNNING)
    assert (job.status.state, running.status, running.reason) == ("WaitingForFix", "False", "WaitingForFix")
    assert TYPO in running.message and "ConfigMap code" in running.message
    assert to_wire(job.status)["problems"] == "CodeError"
    assignments = list(get_assignments(decision).values())
    assert len(decision.actions) == 2 and all(each.is_held and not each.membership for each in assignments)
    assert decision.requeue_at == later(620)
    held = job.status
    job.plan(619, *job.pods())
    assert job.status == held
    outcome = condition(job.plan(620, *job.pods()), ConditionType.FAILED)
    assert (outcome.reason, list_problems(job.status)) == ("CodeError", ["CodeError"])
    assert TYPO in outcome.message and job.count_seconds(TimeBucket.STALLED, 620) == 600


@pytest.mark.parametrize(("minutes", "seconds"), [(0, 21), (600, 3620)])
def test_hold_follows_the_spec_up_to_the_limit(minutes: int, seconds: int) -> None:
    job = hold()
    job.job = replace(job.job, spec=replace(job.job.spec, hold=timedelta(minutes=minutes)))
    job.plan(seconds, *job.pods())
    assert job.status.state == "Failed"


def test_update_that_no_operator_has_seen_in_time_still_counts() -> None:
    job = hold()
    job.edit()
    job.plan(5000, *job.pods())
    assert (job.status.state, job.status.hold) == ("Updating", None)


@pytest.mark.parametrize("is_fixed", [True, False])
def test_fix_during_a_suspension_applies_when_the_job_resumes(is_fixed: bool) -> None:
    job = hold()
    job.job = replace(job.job, spec=replace(job.job.spec, suspend=True))
    job.plan(30)
    job.plan(5000)
    assert (job.status.state, job.status.hold) == ("Suspended", None)
    job.job = replace(job.job, spec=replace(job.job.spec, suspend=False))
    job.plan(5001)
    pods = job.pods(has_new_source=is_fixed, has_snapshot=False)
    decisions = [job.plan(seconds, *pods) for seconds in (5002, 5003)]
    numbers = {each.revision and each.revision.number for plan in decisions for each in list_memberships(plan)}
    assert numbers == {1 if is_fixed else None} and job.status.recoveries == 1
    for seconds in (5004, 5005):  # The job no longer waits, so it keeps its code.
        job.plan(seconds, *job.pods(AgentState.RUNNING, has_new_source=seconds == 5005))
    assert job.status.revision.number == is_fixed


def parse_code(**spec: Any) -> CodeSpec:
    raw = api_objects.job(**spec)
    return parse_job(raw | {"metadata": {"name": "mnist", "namespace": "team", "uid": "uid"}}).code


def test_other_packages_update_a_held_job_in_its_pods() -> None:
    job = hold(code=parse_code())
    pip = PipConfig(packages=("tabulate",))
    job.job = replace(job.job, code=parse_code(pip={"packages": ["tabulate"]}), run=replace(job.job.run, pip=pip))
    job.plan(30, *job.pods())
    assert [each.revision.pip for each in list_memberships(job.plan(31, *job.pods()))] == [pip, pip]
    assert (job.status.recoveries, job.status.replacing) == (1, ())
    assert not list_memberships(job.plan(32, *job.pods(version=VERSION - 1))), "an older agent would ignore them"


def test_status_of_the_previous_release_causes_no_update() -> None:
    job = UpdatedJob(parse_code(pip={"packages": ["peft"]}))
    revision = job.status.revision
    job.job = replace(job.job, status=replace(job.status, revision=replace(revision, program_digest="")))
    job.plan(20, *job.pods(AgentState.RUNNING))
    assert job.status.revision == revision


@pytest.mark.parametrize(
    ("edit", "digest", "is_reported"),
    [({"revision": "2"}, "old", True), ({"revision": "2"}, "new", False), ({"args": ["-v"]}, "old", False)],
)
def test_new_revision_with_the_old_files_is_reported(edit: Any, digest: str, is_reported: bool) -> None:
    job = UpdatedJob(parse_code())
    job.job = replace(job.job, code=parse_code(**edit))
    job.plan(20, *job.pods())
    for seconds in (21, 22):
        job.plan(seconds, *job.pods(AgentState.RUNNING, revision=1, source=SourceVersion(digest=digest)))
    assert [each.reason for each in job.events].count("SourceUnchanged") == is_reported


def test_pod_that_is_lost_during_the_hold_is_replaced_without_a_failure() -> None:
    job = hold()
    first, second = job.pods()
    lost = replace(second, lost="the node is gone", agent=None)
    job.plan(30, first, lost)
    assert DeletePod(lost.name, lost.uid, force=True) in job.plan(31, first, lost).actions
    assert created_indices(job.plan(32, first)) == [1]
    assert (job.status.state, job.recovery.failure_class) == ("WaitingForFix", FailureClass.CODE)
    job.edit()
    job.plan(40, first)
    new = replace(job.pods(has_snapshot=False)[1], uid="new", incarnation=2)
    assert [each.revision.number for each in list_memberships(job.plan(41, job.pods()[0], new))] == [1, 1]


def test_pod_that_cannot_start_is_not_replaced_again_and_again() -> None:
    job = hold()
    broken = make_pod(1, incarnation=2, exit=ContainerExit(exit_code=1))
    for seconds in (30, 31):
        assert not any(isinstance(each, DeletePod) for each in job.plan(seconds, job.pods()[0], broken).actions)


def test_fixed_bug_counts_against_no_node_and_no_budget() -> None:
    job = UpdatedJob(hold=timedelta(minutes=10), max_failures=1)
    for seconds in (20, 40):
        job.crash(seconds, step=25)
    assert job.status.state == "WaitingForFix"
    job.edit()
    job.plan(50, *job.pods())
    job.plan(60, *job.pods(AgentState.RUNNING, step=90, restore=Restore(step=20, source="memory"), revision=1))
    assert (job.status.state, job.status.charges, job.status.node_failures) == ("Running", (), ())
    assert all(each.verdict != "Transient" for each in (*job.status.earlier_recoveries, job.recovery))


@pytest.mark.parametrize(
    "kind", [FailureClass.CODE, FailureClass.ENTRYPOINT, FailureClass.RECOVERY, FailureClass.SOURCE]
)
def test_update_that_fails_holds_and_gives_up_no_state(kind: FailureClass) -> None:
    job = UpdatedJob()  # Even without holdSeconds.
    for number, seconds in enumerate((20, 100, 200, 300), 1):
        job.edit(f"attempt-{number}")
        job.plan(seconds, *job.pods())
        first, _ = list_memberships(job.plan(seconds + 1, *job.pods()))
        assert first.source is StateSource.NEWEST and not first.rules.rollbacks
        job.crash(seconds + 40, kind)
        assert (job.status.state, job.status.hold.reason) == ("WaitingForFix", "UpdateFailed")
    job.plan(340 + 900, *job.pods())
    assert job.status.state == "Failed"


def test_pod_that_is_lost_during_an_update_does_not_end_it() -> None:
    job = UpdatedJob()
    job.edit()
    job.plan(20, *job.pods())
    first, second = job.pods(AgentState.RUNNING)
    job.plan(21, first, second)
    job.plan(22, first, replace(second, lost="the node is gone", agent=None))
    assert (job.status.hold, job.recovery.failure_class) == (None, FailureClass.NODE)
    new = replace(job.pods(has_snapshot=False)[1], uid="new", incarnation=3)
    members, _ = list_memberships(job.plan(40, job.pods()[0], new))
    assert (members.revision.number, members.revision.is_pending, members.source) == (1, True, StateSource.NEWEST)


def begin_update(job: UpdatedJob) -> UpdatedJob:
    job.edit()
    job.plan(20, *job.pods())
    job.plan(21, *job.pods(AgentState.RUNNING))
    return job


def test_update_may_set_up_slowly_after_a_lost_pod() -> None:
    job = begin_update(UpdatedJob())
    first, second = job.pods(AgentState.RUNNING)
    job.plan(22, first, replace(second, lost="the node is gone", agent=None))
    first, second = job.pods(AgentState.RUNNING)
    for seconds in (40, 1000):
        job.plan(seconds, first, replace(second, uid="new", incarnation=3))
    assert (job.status.hold, job.status.incarnation) == (None, 3)


@pytest.mark.parametrize("kind", [FailureClass.CODE, FailureClass.DEVICE, FailureClass.OOM])
def test_update_gets_one_retry_after_an_error_that_may_pass(kind: FailureClass) -> None:
    job = begin_update(UpdatedJob())
    error = failed("RuntimeError: the resource is busy", kind, ago=30)
    job.plan(60, *job.pods(AgentState.FAILED, failure=error))
    first, _ = list_memberships(job.plan(200, *job.pods()))
    assert first.revision.is_pending and first.source is StateSource.NEWEST
    job.plan(300, *job.pods(AgentState.FAILED, failure=error))
    assert (job.status.state, job.status.hold.reason) == ("WaitingForFix", "UpdateFailed")


def test_update_is_held_if_a_rule_forbids_its_retry() -> None:
    job = begin_update(UpdatedJob(rules=FAIL_AT_ONCE))
    job.plan(60, *job.pods(AgentState.FAILED, failure=failed(ago=30)))
    assert job.status.hold.reason == "UpdateFailed"


def test_pause_of_the_program_does_not_fail_an_update() -> None:
    job = UpdatedJob()
    pause = Tolerance(failure_class=FailureClass.HANG, location="train.py:9", message="it has paused before")
    job.job = replace(job.job, status=replace(job.status, tolerances=(pause,)))
    assert begin_update(job).status.tolerances == (pause,)


def test_harmless_finding_does_not_fail_an_update() -> None:
    job = begin_update(UpdatedJob())
    finding = Finding(
        failure_class=FailureClass.DIVERGENCE, message="they differ", step=26, is_waiting=True, may_be_harmless=True
    )
    for seconds in range(30, 300, 30):
        job.plan(seconds, *job.pods(AgentState.RUNNING, restore=Restore(step=25, source="memory"), finding=finding))
        assert job.status.hold is None
    assert job.status.tolerances


def test_failed_update_message_has_the_command_to_continue() -> None:
    job = begin_update(UpdatedJob())
    job.crash(60)
    job.plan(1000, *job.pods())
    stopped = [replace(pod, exit=ContainerExit(exit_code=1)) for pod in job.pods(stored_step=25)]
    assert "continue from the stored step 25" in condition(job.plan(1001, *stopped), ConditionType.FAILED).message


@pytest.mark.parametrize(
    ("variables", "needs_pods"),
    [
        ({"envFrom": [{"configMapRef": {"name": "settings"}}]}, True),
        ({"env": [{"name": "RATE", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "rate"}}}]}, True),
        ({"env": [{"name": "RATE", "value": "0.1"}], "envFrom": [{"secretRef": {"name": "token"}}]}, False),
    ],
)
def test_new_revision_needs_new_pods_for_variables_from_a_config_map(variables: Any, needs_pods: bool) -> None:
    def hash_pods(**spec: Any) -> str:
        return parse_code(**variables, **spec).pod_digest

    assert (hash_pods(revision="2") != hash_pods()) == needs_pods
    assert hash_pods(args=["-v"]) == hash_pods()


def test_updated_job_never_starts_without_a_restore() -> None:
    job = UpdatedJob(max_failures=2)
    job.edit()
    job.plan(20, *job.pods())
    restore = Restore(step=20, source="memory")
    job.plan(30, *job.pods(AgentState.RUNNING, step=25, restore=restore))
    for seconds in range(100, 2000, 400):
        job.crash(seconds, step=25, restore=restore)
        assert job.status.torchrun_fallback is None
    assert job.status.state == "Failed"


def test_changed_config_map_warns_a_running_job_and_updates_a_held_one() -> None:
    job = UpdatedJob(CodeSpec(digest="first", mounts_config_map=True), hold=timedelta(minutes=10), rules=FAIL_AT_ONCE)
    decision = job.plan(15, *job.pods(AgentState.RUNNING, has_new_source=True))
    assert (warning(decision, WarningType.SOURCE).reason, job.status.revision.number) == ("SourceChanged", 0)
    job.crash(20)
    job.plan(21, *job.pods(has_new_source=True))
    decision = job.plan(22, *job.pods(has_new_source=True))
    assert job.status.revision.number == 1 and RefreshMounts("mnist-1", "uid-1", 1) in decision.actions
    assert all(each.revision.awaits_mounts for each in list_memberships(decision))


@pytest.mark.parametrize(("code", "why"), [({"has_sub_path": True}, "subPath"), ({"pod_digest": "x"}, "another")])
def test_pods_that_cannot_take_the_update_save_and_are_replaced(code: Any, why: str) -> None:
    job = UpdatedJob()
    old = job.pods(AgentState.RUNNING, step=30)
    job.edit(**code)
    for seconds in (20, 21):
        job.plan(seconds, *old)
    assert job.status.replacing == ()
    decision = job.plan(22, *job.pods())
    assert not decision.actions and job.status.replacing == ("uid-0", "uid-1")
    assert any(each.reason == "PodsReplaced" and why in each.message for each in decision.events)
    assert not list_memberships(job.plan(23, *job.pods()))
    new = [replace(pod, uid=f"new-{pod.index}", incarnation=2) for pod in job.pods(has_snapshot=False)]
    assert len(list_memberships(job.plan(30, *new))) == 2 and job.status.recoveries == 0
