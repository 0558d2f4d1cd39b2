"""Follows faults through the planner, from the agents' reports to the verdict and the evidence against a node."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Finding, Instrumentation, Progress, RecoveryMode, RecoveryReport, Restore
from disttrain_contract.stall import Phase, Severity, Stall
from disttrain_contract.state_source import StateSource
from disttrain_contract.step_times import StepTimes, Straggler
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.model import ClaimSpec, RestartSafety, Rule, RuleAction, SnapshotUse
from support.snapshots import CommandJob, condition, failed, get_assignments, idle, make_pod, warning

LOOP = Instrumentation(integration="Loop", recovery=RecoveryMode.MEMORY)
NAN = Finding(
    failure_class=FailureClass.NON_FINITE, step=30, verified_step=25, ranks=(1,), message="NaN", is_waiting=True
)
ALL_DIFFER = replace(NAN, failure_class=FailureClass.DIVERGENCE, ranks=(), message="all replicas differ")


class LoopJob(CommandJob):
    """A loop with a snapshot of step 25 on the nodes a and b. Requested pods appear at once, on node c after a move."""

    def __init__(self, **spec: Any) -> None:
        super().__init__(**spec)
        self.pods = [make_pod(0, node="a"), make_pod(1, node="b")]
        self.seconds = 0.0
        self.attached = LOOP
        self.obstacle: str | None = None

    def report(self, step: int | None, first: Any = None, second: Any = None, **progress: Any) -> Plan:
        """Plan ten seconds later, with further fields in the report of each pod."""
        base = Report(
            incarnation=self.status.incarnation,
            state=AgentState.RUNNING,
            instrumentation=self.attached,
            has_snapshot=self.attached.recovery is RecoveryMode.MEMORY,
        )
        restore = Restore(step=25, source="memory") if base.incarnation > 1 else None
        zero = replace(base, restore=restore, progress=Progress(step=step, **progress) if step else None)
        reports = replace(zero, **first or {}), replace(base, **second or {})
        self.seconds += 10
        decision = self.plan(
            self.seconds,
            *(make_pod(p.index, r, uid=p.uid, node=p.node) for p, r in zip(self.pods, reports, strict=True)),
        )
        if self.status.incarnation > base.incarnation and self.status.completion_time is None:
            self._replace_pods()
            self.report(None)
        return decision

    def _replace_pods(self) -> None:
        request, last = self.status.replacement, self.recovery
        if request is not None and request.excluded_nodes and self.obstacle:
            last = replace(last, obstacle=self.obstacle)
        elif request is not None:
            for pod in (pod for pod in self.pods if pod.uid in request.pods):
                self.pods[pod.index] = replace(pod, uid=f"{pod.uid}+", node="c" if request.excluded_nodes else pod.node)
        self.job = replace(self.job, status=replace(self.status, replacement=None, last_recovery=last))

    def crash(
        self,
        step: int,
        kind: FailureClass,
        message: str = "error",
        *,
        on_both: bool = False,
        has_peer_waited: bool = False,
    ) -> Plan:
        error = {"state": AgentState.FAILED, "failure": replace(failed(message, kind, rank=1, ago=1.0), step=step)}
        lost = replace(failed("closed by peer", FailureClass.NETWORK, ago=0.9), step=step)
        first = error if on_both else {"state": AgentState.FAILED, "failure": lost} if has_peer_waited else None
        return self.report(step if step > 25 else None, first, error)

    def find(self, finding: Finding) -> Plan:
        return self.report(finding.step, {"finding": finding}, verified_step=finding.verified_step)

    def pause(self, step: int, location: str = "train.py:7", **progress: Any) -> Plan:
        stall = Stall(step=step, phase=Phase.BETWEEN_STEPS, seconds=5.0, observed=True, rank=1, location=location)
        waiting = replace(stall, rank=0, in_collective=True)
        return self.report(step, {"stall": waiting}, {"stall": stall}, **progress)

    def compare_times(self, step: int, *seconds: float) -> Plan:
        times = [StepTimes(rank=r, data_seconds=0, compute_seconds=s, wait_seconds=0) for r, s in enumerate(seconds)]
        slow = Straggler(rank=seconds.index(3), factor=3, is_persistent=True) if 3 in seconds else None
        return self.report(step, step_times=tuple(times), straggler=slow, is_balanced=slow is None)

    def list_responses(self) -> list[str | None]:
        return [each.response for each in (*self.status.earlier_recoveries, self.status.last_recovery) if each]

    def list_evidence(self) -> list[tuple[str, str]]:
        return [(entry.node, entry.evidence) for entry in self.status.node_failures]


STAGES = ["RestartRanks", "ReplacePods", "LeaveNode"]
OUTCOMES = [(1, "Transient", [("b", "Suspected")]), (2, "Pod", []), (3, "Node", [("b", "Confirmed")])]


@pytest.mark.parametrize(("times", "verdict", "evidence"), OUTCOMES)
def test_nan_is_located(times: int, verdict: str, evidence: list[Any]) -> None:
    job = LoopJob(max_failures=0)
    for n in range(times):
        job.report(29 + 3 * n)
        job.find(replace(NAN, step=30 + 3 * n))  # The same damage is noticed later each time.
    job.report(40, verified_step=40)  # The history is kept for three times the repeated steps.
    assert (job.list_responses(), job.recovery.verdict) == (STAGES[:times], None)
    job.report(70, verified_step=70)
    assert (job.recovery.rank, job.recovery.node, job.recovery.verdict) == (1, "b", verdict)
    assert (job.list_evidence(), job.status.occurrences, job.status.warnings) == (evidence, (), ())


@pytest.mark.parametrize(("times", "verdict", "evidence"), OUTCOMES)
@pytest.mark.parametrize("kind", [FailureClass.STORAGE, FailureClass.SIGNAL, FailureClass.DEVICE])
def test_error_is_located(kind: FailureClass, times: int, verdict: str, evidence: list[Any]) -> None:
    job = LoopJob()
    for step in (30, 25, 25)[:times]:
        job.crash(step, kind, has_peer_waited=True)
    job.report(31)
    assert (job.list_responses(), job.recovery.verdict, job.list_evidence()) == (STAGES[:times], verdict, evidence)
    assert [each.lost_steps for each in (*job.status.earlier_recoveries, job.recovery)] == [None] * (times - 1) + [5]
    assert job.recovery.recover_seconds == 20 * times + 1


@pytest.mark.parametrize(("times", "ends"), [(1, []), (2, ["in the new pods"]), (3, ["since the job left node b"])])
def test_verdict_has_an_event(times: int, ends: list[str]) -> None:
    job = LoopJob()
    for _ in range(times):
        job.find(NAN)
    for step in (51, 52):
        job.report(step, verified_step=step)
    messages = [event.message for event in job.events if event.reason == "FaultEnded"]
    assert [each.partition(",")[0] for each in messages] == [
        f"the fault (NonFinite) has not returned {e}" for e in ends
    ]


@pytest.mark.parametrize(
    ("spec", "mode", "is_announced"),
    [
        ({}, RecoveryMode.MEMORY, True),
        ({"warn_only": True}, RecoveryMode.MEMORY, False),
        ({}, RecoveryMode.RESTART, False),
    ],
)
def test_stall_announces_the_restart(spec: dict[str, Any], mode: RecoveryMode, is_announced: bool) -> None:
    job = LoopJob(**spec)
    job.attached = replace(LOOP, recovery=mode)
    stall = Stall(step=30, phase=Phase.BETWEEN_STEPS, seconds=30.0, observed=True, rank=1, severity=Severity.WARNING)
    stuck = warning(job.report(30, None, {"stall": stall}), WarningType.STUCK)
    assert ("the ranks restart from their snapshot" in stuck.message) is is_announced


def test_nan_of_the_program_continues_and_blames_no_node() -> None:
    job = LoopJob()
    for _ in range(5):
        decision = job.find(NAN)
    assert (job.list_responses(), job.recovery.verdict, job.list_evidence()) == (STAGES, "Program", [])
    assert [a.tolerated for a in get_assignments(decision).values()] == [("NonFinite",)] * 2
    assert "on another node, so it is attributed to the program" in warning(decision, WarningType.LEARNING).message


def test_tolerated_infinity_does_not_cover_nan() -> None:
    job = LoopJob()
    for _ in range(3):
        decision = job.find(replace(NAN, ranks=(), may_be_harmless=True))
    assert [(a.tolerated, a.tolerates_harmless) for a in get_assignments(decision).values()] == [((), True)] * 2
    job.find(replace(NAN, step=60, verified_step=55))
    assert job.list_responses() == STAGES[:1] * 2


def test_program_is_not_blamed_without_another_node() -> None:
    job = LoopJob()
    job.obstacle = "no node has room"
    for _ in range(5):
        decision = job.find(NAN)
    assert job.recovery.verdict is None
    assert "no other one could be tried: no node has room" in warning(decision, WarningType.LEARNING).message


def test_rule_fails_job_whose_nan_returns_elsewhere() -> None:
    job = LoopJob(rules=(Rule(action=RuleAction.RESTART_GROUP, reason=FailureClass.NON_FINITE),))
    for step in (30, 32, 31, 33):
        decision = job.find(replace(NAN, step=step))
    assert condition(decision, ConditionType.FAILED).reason == "ProgramError"
    assert (job.list_responses(), job.list_evidence()) == ([*STAGES, None], [])


@pytest.mark.parametrize(
    "spec", [{"warn_only": True}, {"rules": (Rule(action=RuleAction.WARN, reason=FailureClass.NON_FINITE),)}]
)
def test_warn_only_releases_the_ranks(spec: dict[str, Any]) -> None:
    decision = LoopJob(**spec).find(NAN)
    assert warning(decision, WarningType.LEARNING).message == "rank 1 on mnist-1 (node b): NaN"
    assert decision.status.incarnation == 1 and "NonFinite" in get_assignments(decision)["uid-0"].tolerated


@pytest.mark.parametrize(("lost", "responses"), [((), STAGES[:1]), (("the state of a hook",), [])])
def test_intended_difference_costs_at_most_one_restart(lost: tuple[str, ...], responses: list[str]) -> None:
    job = LoopJob()
    job.attached = replace(LOOP, not_recoverable=lost)
    job.report(20)
    for _ in range(4):
        decision = job.find(ALL_DIFFER)
    assert job.list_responses() == responses and get_assignments(decision)["uid-1"].tolerated == ("Divergence",)


def test_third_nan_on_one_node_moves_only_this_job() -> None:
    job = LoopJob()
    for step in (30, 60, 200):
        job.find(replace(NAN, step=step, verified_step=step - 1))
    job.report(999, verified_step=999)
    assert job.list_responses() == ["RestartRanks", "RestartRanks", "LeaveNode"]
    assert job.list_evidence() == [("b", "Suspected"), ("b", "Suspected"), ("b", "Left")]


def test_error_that_stays_keeps_the_snapshot() -> None:
    job = LoopJob()
    for step in (30, 25):
        decision = job.crash(step, FailureClass.CODE, "FileNotFoundError: [Errno 2]", on_both=True)
    assert decision.status.replacement is not None and decision.status.replacement.pods == ("uid-0", "uid-1")
    assert job.recovery.fallback is None and job.status.snapshot_use is not SnapshotUse.REJECTED


def test_broken_link_replaces_one_pod() -> None:
    job = LoopJob()
    for step in (30, 0):
        job.crash(step, FailureClass.NETWORK, on_both=True)
    job.report(31)
    assert [pod.uid for pod in job.pods] == ["uid-0+", "uid-1"]
    assert (job.recovery.lost_steps, job.recovery.fallback, job.list_evidence()) == (5, None, [])


def test_end_of_outage_blames_no_node() -> None:
    job = LoopJob()
    for _ in range(3):
        job.crash(30, FailureClass.OUTAGE)
    job.report(31)
    assert (job.recovery.verdict, job.list_evidence()) == ("Transient", [])


@pytest.mark.parametrize("kind", [FailureClass.OUTAGE, FailureClass.INPUT, FailureClass.SOURCE])
def test_outage_is_retried_for_an_hour_outside_the_budget(kind: FailureClass) -> None:
    job = LoopJob(max_failures=0, is_remote_only=kind is not FailureClass.OUTAGE)
    job.report(30)
    for _ in range(30):
        job.crash(30, kind, on_both=kind is FailureClass.OUTAGE)
        job.seconds += 60
    assert (job.status.state, job.status.attempts) == ("Restarting", 0)
    job.seconds += 1800
    assert condition(job.crash(30, kind), ConditionType.FAILED).reason == "BudgetExhausted"


@pytest.mark.parametrize(("has_peer_waited", "evidence"), [(True, "Confirmed"), (False, "Left")])
def test_error_confirms_node_only_if_a_peer_got_further(has_peer_waited: bool, evidence: str) -> None:
    job = LoopJob()
    for step in (30, 25, 25):
        job.crash(step, FailureClass.CODE, has_peer_waited=has_peer_waited)
    job.report(31)
    assert job.list_evidence() == [("b", evidence)]


def test_verdict_is_withdrawn_if_the_fault_follows_the_job() -> None:
    job = LoopJob()
    for _ in range(3):
        job.find(NAN)
    job.report(60, verified_step=60)
    assert job.list_evidence() == [("b", "Confirmed")]
    job.find(replace(NAN, step=70, verified_step=65))
    assert job.list_evidence() == [("b", "Withdrawn")] and "NodeCleared" in [event.reason for event in job.events]
    assert "Node" not in [each.verdict for each in job.status.earlier_recoveries]


def test_run_that_diverges_at_varying_steps_blames_no_node() -> None:
    job = LoopJob()
    for step in (100, 96, 98, *range(103, 400, 10)):
        job.report(step - 1, verified_step=step - 1)
        job.find(replace(NAN, step=step, verified_step=step - 1))
    assert (job.list_responses(), job.recovery.verdict, job.list_evidence()) == (STAGES, "Program", [])


def test_node_without_room_for_the_new_pod_is_recorded() -> None:
    job = LoopJob()
    job.find(NAN)
    job.find(NAN)
    job.pods[1] = replace(job.pods[1], node="c")
    job.report(51, verified_step=51)
    assert (job.recovery.verdict, job.list_evidence()) == ("Node", [("b", "Confirmed")])


def test_damage_after_the_last_check_is_not_repeated_forever() -> None:
    job = LoopJob()
    for _ in range(3):
        job.report(30, verified_step=30, total_steps=30)
        job.find(replace(NAN, verified_step=30, ranks=()))
    assert (job.list_responses(), job.recovery.verdict) == (STAGES[:1], "Program")


def test_earlier_training_call_does_not_end_a_fault() -> None:
    job = LoopJob()
    job.find(NAN)
    job.report(99, {"restore": Restore(step=0, source="none", is_earlier_call=True)}, verified_step=99)
    job.find(NAN)
    assert job.list_responses() == STAGES[:2]


@pytest.mark.parametrize("total_steps", [30, 100])
def test_returning_pause_is_allowed(total_steps: int) -> None:
    job = LoopJob(max_failures=0)
    for _ in range(3):
        job.pause(30, total_steps=total_steps)
    assert (job.list_responses(), job.recovery.verdict, job.list_evidence()) == (STAGES[:1], "Program", [])


def test_allowed_pause_hides_no_other_hang() -> None:
    job = LoopJob()
    for step in (30, 30, 60, 60):
        job.pause(step)
    job.seconds += 3600
    assert job.pause(60).status.recoveries == 1
    assert job.pause(70, "data.py:3").status.recoveries == 2


def test_pause_that_never_ends_replaces_the_pod() -> None:
    job = LoopJob()
    for _ in range(3):
        job.pause(30)
    job.seconds += 1800
    job.pause(30)
    job.report(31)
    assert (job.list_responses(), job.recovery.verdict, job.status.tolerances) == (STAGES[:2], "Pod", ())


def test_pause_in_first_repeated_step_keeps_the_snapshot() -> None:
    job = LoopJob()
    job.crash(25, FailureClass.SIGNAL)
    for _ in range(30):
        job.pause(25)
    assert job.status.snapshot_use is SnapshotUse.RETRIED


@pytest.mark.parametrize(
    ("seconds", "evidence", "is_tolerated"),
    [((1, 1), [("b", "Confirmed")], False), ((1, 3), [], True), ((3, 1), [("b", "Confirmed"), ("a", "Left")], False)],
)
def test_straggler_is_moved_once(seconds: tuple[int, int], evidence: list[Any], is_tolerated: bool) -> None:
    job = LoopJob()
    job.report(20)
    job.compare_times(30, 1, 3)
    job.crash(30, FailureClass.POD)
    job.pods[1] = replace(job.pods[1], uid="moved", node="c")
    for step in (90, 91):
        job.compare_times(step, *seconds)
    assert (job.list_evidence(), bool(job.status.tolerances)) == (evidence, is_tolerated)


def test_move_of_straggler_has_no_back_off() -> None:
    job = LoopJob()
    job.report(20)
    job.compare_times(30, 1, 3)
    lost = Report(incarnation=1, state=AgentState.FAILED, failure=failed("closed", FailureClass.NETWORK, ago=9.0))
    stopped = replace(lost, failure=failed("stopped", FailureClass.POD, ago=9.0), terminating=True)
    job.plan(30, make_pod(0, lost, node="a"), make_pod(1, stopped, node="b", deleting=True))
    assert (job.recovery.failure_class, job.status.restart_after) == (FailureClass.STRAGGLER, None)


def test_move_is_called_off_when_the_rank_is_fast_again() -> None:
    job = LoopJob()
    job.report(20)
    assert job.compare_times(30, 1, 3).status.replacement is not None
    job.compare_times(60, 1, 1)
    assert (job.status.replacement, job.status.occurrences, job.list_evidence()) == (None, (), [])


@pytest.mark.parametrize(("mode", "is_kept"), [("ReadWriteMany", True), ("ReadWriteOnce", False)])
def test_nan_pod_is_given_up_only_if_no_pod_can_be_added(mode: str, is_kept: bool) -> None:
    job = LoopJob(claim=ClaimSpec(name="claim", access_modes=(mode,)))
    request = [job.find(NAN) for _ in range(3)][-1].status.replacement
    assert request is not None and request.is_working == is_kept


def test_return_to_the_same_node_gives_no_verdict() -> None:
    job = LoopJob()
    for _ in range(4):
        job.find(NAN)
        job.pods[1] = replace(job.pods[1], node="b")
    assert (job.recovery.verdict, job.recovery.obstacle) == (None, "no other node had room")


def test_recovery_in_the_last_step_has_a_duration() -> None:
    job, done = LoopJob(), {"state": AgentState.FINISHED}
    job.find(NAN)
    job.report(30, done, done)
    assert (job.status.state, job.recovery.recover_seconds, job.recovery.verdict) == ("Succeeded", 20, "Transient")


def test_known_error_on_another_line_keeps_the_snapshot() -> None:
    job = LoopJob()
    for step in (30, 25):
        error = replace(failed("no device", ago=1.0), step=step, traceback=f'  File "train.py", line {step}')
        job.report(step, None, {"state": AgentState.FAILED, "failure": error})
    assert (job.list_responses(), job.recovery.fallback) == (STAGES[:2], None)


def test_lost_connection_waits_for_the_known_error() -> None:
    job = LoopJob()
    for kind in (FailureClass.CODE, FailureClass.CODE, FailureClass.NETWORK):
        job.crash(30, kind)
    assert job.list_responses() == STAGES[:2]


# Restarts of a program that still runs


UNSAFE = {
    "its data is a stream": {"instrumentation": replace(LOOP, restart_obstacle="its data is a stream")},
    "would lose state": {"instrumentation": replace(LOOP, not_recoverable=("the position would be lost",))},
    "was not exact": {"recovery": RecoveryReport(step=25, not_restored=("the data position",))},
    "have differed": {"recovery": RecoveryReport(step=25, difference="repeated step 26 has another loss")},
}


@pytest.mark.parametrize("why", UNSAFE)
@pytest.mark.parametrize("has_rule", [False, True])
@pytest.mark.parametrize("kind", ["Hang", "NonFinite", "Divergence", "Straggler"])
def test_unsafe_restart_needs_a_rule(kind: str, why: str, has_rule: bool) -> None:
    job = LoopJob(rules=(Rule(action=RuleAction.RESTART_GROUP, reason=FailureClass(kind)),) * has_rule)
    job.report(27)
    assert job.status.restart_safety == RestartSafety(is_safe=True)
    job.attached = UNSAFE[why].get("instrumentation", LOOP)
    job.report(28, second=UNSAFE[why])
    assert not job.status.restart_safety.is_safe and why in job.status.restart_safety.message
    if kind == "Hang":
        job.pause(30)
    elif kind == "Straggler":
        job.compare_times(30, 1, 3)
    else:
        job.find(replace(NAN, failure_class=FailureClass(kind)))
    assert bool(job.status.occurrences) == has_rule
    rule = f"{{onReason: {kind}, action: RestartGroup}}"
    assert has_rule or any(why in each.message and rule in each.message for each in job.status.warnings)


@pytest.mark.parametrize("ranks", [(), (1,), (0, 1)])
def test_early_nan_is_repeated_once(ranks: tuple[int, ...]) -> None:
    job = LoopJob()
    job.find(replace(NAN, step=6, verified_step=4, ranks=()))
    assert job.status.incarnation == 2
    job.find(replace(NAN, step=6, verified_step=4, ranks=ranks, is_ambiguous=len(ranks) > 1))
    assert job.status.incarnation == 2 and job.status.find_tolerance(FailureClass.NON_FINITE)


def test_late_nan_that_returns_in_an_early_step_is_escalated() -> None:
    job = LoopJob()
    job.find(replace(NAN, step=17, verified_step=6, ranks=()))
    job.find(replace(NAN, step=7, verified_step=6, ranks=(1,)))
    assert not job.status.find_tolerance(FailureClass.NON_FINITE)


def test_diverging_script_continues() -> None:
    finding = replace(NAN, follows_rising_loss=True)
    script, task = LoopJob(), LoopJob(runs_task=True)
    released = get_assignments(script.find(finding)).values()
    assert [each.tolerated for each in released] == [(FailureClass.NON_FINITE,)] * 2
    task.find(finding)
    assert (script.status.incarnation, task.status.incarnation) == (1, 2)


def test_short_pause_is_a_hang_only_if_a_peer_waits() -> None:
    asleep = Stall(step=30, phase=Phase.BETWEEN_STEPS, seconds=130.0, observed=True, rank=1, needs_waiting_peer=True)
    job = LoopJob()
    job.report(30, {"stall": replace(asleep, rank=0)}, {"stall": asleep})
    assert job.status.incarnation == 1
    job.report(30, {"stall": replace(asleep, rank=0, in_collective=True, needs_waiting_peer=False)}, {"stall": asleep})
    assert job.status.incarnation == 2


@pytest.mark.parametrize("steps", [(26, 90), (90, 500)])
def test_pause_on_one_line_costs_one_restart(steps: tuple[int, ...]) -> None:
    job = LoopJob()
    job.pause(30)
    for step in steps:
        job.report(step)
        job.pause(step)
        job.pause(step)
    assert job.list_responses() == ["RestartRanks"]


def test_hang_that_never_ends_is_not_allowed_again() -> None:
    job = LoopJob()
    job.pause(30)
    job.report(80)
    for _ in range(3):
        job.pause(90)
        job.seconds += 1800
    assert (job.status.incarnation, job.list_responses()) == (3, STAGES[:2])
    job.report(200)
    job.pause(210)
    assert job.status.incarnation == 4


# A start as under torchrun


def fail_after_restores(job: LoopJob, steps_per_second: float = 1.0) -> Plan:
    """Fail at step 30 on both pods until the job gives up its restores."""
    job.attached = replace(job.attached, reads_own_files=True)
    error = {"state": AgentState.FAILED, "failure": replace(failed("a bug", ago=1.0), step=30)}
    for _ in range(min(3, job.job.spec.max_failures + 1)):
        decision = job.report(30, error, error, steps_per_second=steps_per_second)
    return decision


@pytest.mark.parametrize(("own_step", "steps_per_second"), [(0, 1.0), (20, 1e-4)])
@pytest.mark.parametrize("max_failures", [1, 5])
def test_script_starts_without_restore(own_step: int, steps_per_second: float, max_failures: int) -> None:
    job = LoopJob(max_failures=max_failures)
    job.attached = replace(LOOP, own_resume_step=own_step)
    decision = fail_after_restores(job, steps_per_second)
    assert "as it would under torchrun" in condition(decision, ConditionType.RECOVERABLE).message
    members = [each.membership for each in get_assignments(job.plan(100, idle(0, 2), idle(1, 2))).values()]
    assert [each.source for each in members] == [StateSource.UNPROTECTED] * 2


@pytest.mark.parametrize(
    ("step", "message", "has_failed"), [(30, "a bug", True), (0, "exists", True), (35, "a bug", False)]
)
def test_start_without_restore_must_get_further(step: int, message: str, has_failed: bool) -> None:
    job = LoopJob()
    fail_after_restores(job)
    decision = job.crash(step, FailureClass.CODE, message)
    assert (job.status.state == "Failed") == has_failed
    assert not has_failed or all(
        text in condition(decision, ConditionType.FAILED).message for text in ("a bug", message)
    )


@pytest.mark.parametrize(("why", "steps_per_second"), [("would start over", 1e-4), ("requireExact", 1.0)])
def test_user_decides_on_costly_start_without_restore(why: str, steps_per_second: float) -> None:
    job = LoopJob()
    job.attached = replace(LOOP, own_resume_step=1)
    job.job = replace(job.job, run=replace(job.job.run, require_exact=why == "requireExact"))
    message = condition(fail_after_restores(job, steps_per_second), ConditionType.FAILED).message
    assert why in message and "DISTTRAIN_DISABLE=recovery" in message and job.status.torchrun_fallback is None


def test_late_bug_does_not_start_over_without_restores() -> None:
    job = LoopJob()
    fail_after_restores(job)
    error = {"state": AgentState.FAILED, "failure": replace(failed("late", ago=1.0), step=500_000)}
    decision = job.report(500_000, error, error, steps_per_second=2.0, saved_step=0)
    assert "has no save of its own" in condition(decision, ConditionType.FAILED).message
