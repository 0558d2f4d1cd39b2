"""Tests the conditions behind the verdicts of the preflight check and of RecoveryExact, one at a time."""

from dataclasses import replace

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import RecoveryReport, Restore
from disttrain_contract.preflight import PreflightOutcome, PreflightReport, PreflightResult
from disttrain_contract.rollback import Repetition
from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.model import (
    CheckResults,
    PreflightSpec,
    PreflightState,
    Replacement,
    TorchrunFallback,
)
from disttrain_operator.core.recovery import (
    exactness,
    preflight,
    preflight_rounds,
)
from disttrain_operator.core.reporting import recoverable
from disttrain_operator.core.workers import progress
from support.decisions import LOOP, observe, recovery, table, worker
from support.snapshots import NOW, later, make_checkpoint, running

SPEC = PreflightSpec(timeout_seconds=10, slowdown_factor=3.0)
REQUEST = Replacement(pods=("uid-1",), failure_class=FailureClass.SIGNAL, reason="", requested_at=NOW)


@table(
    ready_group_is_checked=({}, True),
    back_off_comes_first=({"restart_after": later(5)}, False),
    replacement_comes_first=({"replacement": REQUEST}, False),
    disconnected_worker_is_awaited=({"pods": [worker(0), worker(1, connected=False)]}, False),
    worker_of_an_earlier_start_is_awaited=({"pods": [worker(0), worker(1, incarnation=0)]}, False),
)
def test_preflight_begins_when_all_members_are_ready(changes, expected):
    observed = observe(worker(0), worker(1), preflight=PreflightState.REQUESTED, **changes)
    assert (preflight.find_verdict(observed, NOW) is not None) is expected


def test_later_round_keeps_the_start_of_the_check():
    pods = worker(0, state=AgentState.IDLE), worker(1, incarnation=0)
    observed = observe(*pods, workers=1, standby=1, preflight=PreflightState.RUNNING, preflight_time=NOW)
    decision = preflight.continue_check(observed, observed.job.status, preflight.find_verdict(observed, NOW), later(5))
    assert decision.status.preflight_time == NOW
    assert [bool(each.assignment.preflight) for each in decision.actions] == [True, False]


BOTH = {0: "bad", 1: "bad"}
FAILED, WRONG = (PreflightResult(outcome=each) for each in (PreflightOutcome.FAILED, PreflightOutcome.WRONG))


@table(
    failure_of_all_pods_fails_the_job=({"faulty": BOTH}, "all pods failed"),
    pods_without_nodes_are_named_alone=(
        {"faulty": BOTH, "nodes": (None, None)},
        "all pods failed the preflight check: pod mnist-0: bad; pod mnist-1: bad.",
    ),
    failure_of_one_node_moves_its_pods=({"faulty": BOTH, "nodes": ("a", "a")}, "2 pods are moved off node a"),
    long_list_of_pods_is_shortened=(
        {"faulty": dict.fromkeys(range(5), "bad"), "nodes": "abcde"},
        "pod mnist-3 on node d: bad; and 1 more.",
    ),
    wrong_sums_everywhere_fail_the_job=({"network_failure": WRONG}, "no pair of pods passed"),
    failed_connections_everywhere_let_the_job_start=({"network_failure": FAILED}, "the preflight check has ended"),
    unrequested_check_forgives_wrong_sums_everywhere=(
        {"network_failure": WRONG, "spec": None},
        "the preflight check has ended",
    ),
    unrequested_check_forgives_a_failure_of_all_pods=({"faulty": BOTH, "spec": None}, "the preflight check has ended"),
    unrequested_check_keeps_the_only_node=(
        {"faulty": BOTH, "spec": None, "nodes": ("a", "a")},
        "the preflight check has ended",
    ),
    unrequested_check_leaves_one_node_of_two=(
        {"faulty": BOTH, "spec": None, "nodes": ("a", "a", "b")},
        "2 pods are moved off node a",
    ),
    faulty_pod_without_a_node_is_replaced=(
        {"faulty": {0: "bad"}, "spec": None, "nodes": (None, None)},
        "pod mnist-0 is replaced",
    ),
)
def test_conclusion_of_the_preflight_check(changes, expected):
    values = dict(changes)
    pods = [worker(index, node=node) for index, node in enumerate(values.pop("nodes", "ab"))]
    observed = observe(*pods, spec={"preflight": values.pop("spec", SPEC)})
    decision = preflight.continue_check(observed, observed.job.status, preflight_rounds.Verdict(**values), NOW)
    failure_condition = find(decision.status.conditions, ConditionType.FAILED)
    assert expected in (failure_condition.message if failure_condition else decision.reason)


def run_rounds(count, measure, nodes=None):
    """Answer the requests of each round. `measure` returns the seconds or the outcome of a pod or of a pair."""
    results = {rank: [] for rank in range(count)}
    reports, rounds = {}, []
    while True:
        pods = {rank: worker(rank, preflight=reports.get(rank), node=(nodes or "abcdefg")[rank]) for rank in results}
        verdict = preflight_rounds.judge_pods(SPEC, 1, pods)
        if not verdict.requests:
            return verdict, rounds
        groups = {}
        for rank, request in verdict.requests.items():
            groups.setdefault(request.address or rank, []).append(rank)
        rounds.append(sorted(tuple(sorted(each)) for each in groups.values()))
        for ranks in groups.values():
            value = measure(set(ranks))
            result = PreflightResult(outcome=PreflightOutcome.PASSED, round=request.round, seconds=value, megabytes=100)
            if isinstance(value, PreflightOutcome):
                result = replace(result, outcome=value, seconds=0.0, message="bad")
            for rank in ranks:
                results[rank].append(result)
                reports[rank] = PreflightReport(check=request.check, port=1, devices=1, results=tuple(results[rank]))


def slow_device(value):
    return lambda ranks: value if ranks == {1} else 2.0


def slow_link(value):
    return lambda ranks: value if len(ranks) > 1 and 1 in ranks else 2.0


@table(
    device_at_the_limit_passes=({"measure": slow_device(6.0)}, (2, [], [], [])),
    device_beyond_the_limit_is_slow=({"measure": slow_device(6.1)}, (4, [], [1], [])),
    device_that_fails_twice_is_faulty=({"measure": slow_device(PreflightOutcome.FAILED)}, (2, [1], [], [])),
    wrong_result_is_faulty_at_once=({"measure": slow_device(PreflightOutcome.WRONG)}, (1, [1], [], [])),
    skipped_device_stays_unknown=({"measure": slow_device(PreflightOutcome.SKIPPED)}, (4, [], [], [1])),
    link_at_the_limit_passes=({"measure": slow_link(6.0005)}, (2, [], [], [])),
    link_beyond_the_limit_is_slow=({"measure": slow_link(6.1)}, (4, [], [1], [])),
    pod_whose_links_fail_is_faulty=({"measure": slow_link(PreflightOutcome.FAILED)}, (3, [1], [], [])),
    failure_of_all_links_blames_nobody=(
        {"measure": lambda ranks: PreflightOutcome.FAILED if len(ranks) > 1 else 2.0},
        (4, [], [], [0, 1, 2, 3]),
    ),
)
def test_rounds_and_findings_of_four_pods(changes, expected):
    verdict, rounds = run_rounds(4, changes["measure"])
    assert (len(rounds), *map(sorted, (verdict.faulty, verdict.slow, verdict.unknown))) == expected


@table(
    single_pod_has_no_pair=({"nodes": "a"}, []),
    two_pods_of_one_node_are_paired=({"nodes": "aa"}, [[(0, 1)]]),
    pairs_prefer_different_nodes=({"nodes": "aab"}, [[(0, 2)]]),
    three_nodes_test_every_link=({"nodes": "abc"}, [[(0, 2)], [(0, 1)], [(1, 2)]]),
    four_nodes_need_one_round=({"nodes": "abcd"}, [[(0, 3), (1, 2)]]),
    fifth_node_needs_a_second_round=({"nodes": "abcde"}, [[(0, 4), (1, 3)], [(0, 2)]]),
)
def test_pairs_of_healthy_pods(changes, expected):
    verdict, rounds = run_rounds(len(changes["nodes"]), lambda _: 2.0, changes["nodes"])
    assert rounds[1:] == expected
    assert ("reached 50 MB/s" in verdict.summary) is bool(expected)
    assert ("too few" in verdict.summary) is (len(expected) == 1 and len(expected[0]) == 1)


def test_slowness_is_reported_as_a_factor():
    assert "took 4.0 times as long as the median, in the best of 3 rounds" in run_rounds(4, slow_device(8.0))[0].slow[1]


RESTORE = Restore(step=10, source="memory")
EXACT = RecoveryReport(step=10, checked=("model",), repeated_steps=3)
PENDING = CheckResults(incarnation=1, pending_step=5)
REPETITION = Repetition(call="0", attempt="a", step=1, last_step=2, size=1.0, description="")
UNPROTECTED = replace(running().conditions[0], type=ConditionType.RECOVERABLE, reason=recoverable.NOT_PROTECTED)
SUCCEEDED = replace(running().conditions[0], type=ConditionType.SUCCEEDED)


def update(restore=RESTORE, report=EXACT, **values):
    pod = worker(0, incarnation=2, restore=restore, recovery=report)
    observed = observe(pod, **{"incarnation": 2, "instrumentation": LOOP} | values)
    return exactness.update_exactness(observed, observed.job.status, NOW)


@table(
    passed_checks_name_the_repeated_steps=(
        {},
        ("ChecksPassed", "3 repeated steps had the same losses as before; checked: model"),
    ),
    repeated_steps_add_up_over_recoveries=(
        {"checks": CheckResults(incarnation=1, repeated_steps=1)},
        ("ChecksPassed", "in total, 4 repeated steps"),
    ),
    rounding_is_mentioned=(
        {"report": replace(EXACT, rounding=1.23e-6)},
        (
            "ChecksPassed",
            "3 repeated steps had the same losses as before, up to rounding (relative difference 1.2e-06)",
        ),
    ),
    lost_state_is_named=(
        {"report": RecoveryReport(step=10, not_restored=("a",))},
        ("StateNotRestored", "not restored: a$"),
    ),
    unchecked_state_is_named=(
        {"report": RecoveryReport(step=10, unchecked=("a",))},
        ("StateNotChecked", "not checked: a$"),
    ),
    doubt_follows_the_unchecked_state=(
        {"report": RecoveryReport(step=10, unchecked=("a",), doubt="close", repeated_steps=3)},
        ("StateNotChecked", "not checked: a; close$"),
    ),
    differing_steps_are_named=({"report": replace(EXACT, difference="loss")}, ("StepsDiffer", "loss. Find")),
    differing_steps_also_name_lost_state=(
        {"report": replace(EXACT, difference="loss", not_restored=("a",))},
        ("StepsDiffer", "loss; not restored: a. Find"),
    ),
    earlier_doubt_is_kept=({"checks": CheckResults(doubt="close")}, (exactness.STEPS_CLOSE, "close. That")),
    running_comparison_is_pending=(
        {"report": replace(EXACT, is_comparing=True)},
        (exactness.CHECKS_PENDING, "the restored state matches"),
    ),
    success_ends_the_comparison=(
        {"report": replace(EXACT, is_comparing=True), "conditions": (SUCCEEDED,)},
        ("ChecksPassed", "3"),
    ),
    snapshot_from_an_unchecked_start_stays_unchecked=(
        {"checks": PENDING},
        ("StateNotChecked", "not checked: the state that was restored at step 5;"),
    ),
    same_state_is_checked_now=({"checks": replace(PENDING, pending_step=10)}, ("ChecksPassed", "3")),
    checks_of_this_start_complete_it=({"checks": replace(PENDING, incarnation=2)}, ("ChecksPassed", "3")),
    checkpoint_leaves_the_unchecked_start_behind=(
        {"checks": PENDING, "restore": replace(RESTORE, source="volume")},
        ("ChecksPassed", "3"),
    ),
    checkpoint_from_an_unchecked_start_stays_unchecked=(
        {"checks": PENDING, "restore": None, "checkpoint": make_checkpoint(6)},
        ("StateNotChecked", "not checked"),
    ),
    checkpoint_of_the_restored_step_is_not_affected=(
        {"checks": PENDING, "restore": None, "checkpoint": make_checkpoint(5)},
        ("ChecksPassed", "3"),
    ),
    checkpoint_of_an_earlier_start_is_not_affected=(
        {"checks": PENDING, "restore": None, "checkpoint": make_checkpoint(6, 0)},
        ("ChecksPassed", "3"),
    ),
    checkpoint_of_a_later_start_is_not_affected=(
        {"checks": PENDING, "restore": None, "checkpoint": make_checkpoint(6, 2)},
        ("ChecksPassed", "3"),
    ),
    scripts_own_resume_is_pending=(
        {"report": None, "restore": replace(RESTORE, source="script")},
        (exactness.CHECKS_PENDING, "the program"),
    ),
    plain_script_is_pending=({"report": None, "instrumentation": None}, (exactness.CHECKS_PENDING, "the program")),
    unknown_source_is_pending=(
        {"report": None, "restore": Restore(step=0, source=progress.UNKNOWN_SOURCE)},
        (exactness.CHECKS_PENDING, "the program"),
    ),
    snapshot_of_step_0_is_unchecked=(
        {"report": None, "restore": Restore(step=0, source="memory")},
        ("StateNotChecked", "not checked: the state that was restored at step 0$"),
    ),
    unprotected_script_may_have_started_over=(
        {"report": None, "restore": None, "conditions": (UNPROTECTED,)},
        ("MayHaveStartedOver", "training may"),
    ),
    first_start_has_no_condition=(
        {"report": None, "restore": None, "conditions": (UNPROTECTED,), "first_run": None},
        None,
    ),
    start_as_under_torchrun_has_no_condition=(
        {"torchrun_fallback": TorchrunFallback(incarnation=2, step=1, cause="")},
        None,
    ),
    start_from_step_0_has_no_condition=(
        {"pods": [worker(0, restore=Restore(step=0, source="volume"))], "incarnation": 1},
        None,
    ),
)
def test_exactness(changes, expected):
    condition = find(update(**changes).conditions, ConditionType.RECOVERY_EXACT)
    if expected is None:
        assert condition is None
    else:
        assert condition.reason == expected[0] and f"{condition.message}$".startswith(expected[1])


@table(noisy_program_is_recorded=({"is_noisy": True}, True), exact_program_is_not=({"is_noisy": False}, False))
def test_noise_is_remembered(changes, expected):
    assert update(report=replace(EXACT, **changes), repetition=REPETITION).repetition.is_noise is expected
    assert update(report=replace(EXACT, **changes)).repetition is None


MOVED = recovery(node="old", rank=0)
DIFFERENT = replace(EXACT, difference="loss")


@table(
    moved_rank_and_both_nodes_are_named=({}, "Rank 0 had moved from node old to node node-0"),
    unknown_rank_names_only_the_old_node=({"last_recovery": recovery(node="old")}, "A worker had left node old"),
    same_node_is_not_suspected=({"last_recovery": recovery(node="node-0")}, None),
    unknown_node_is_not_suspected=({"last_recovery": recovery()}, None),
    node_is_suspected_although_a_standby_remains_on_it=(
        {"pods": [worker(0, incarnation=2, recovery=DIFFERENT), worker(1, node="old")], "workers": 2},
        "Rank 0 had moved from node old to node node-0",
    ),
    pod_that_is_being_replaced_has_not_moved=({"replacing": ("uid-0",)}, None),
    equal_steps_suspect_nobody=({"report": EXACT}, None),
    lost_state_explains_the_difference=({"report": replace(DIFFERENT, not_restored=("a",))}, None),
    earlier_difference_explains_it=({"checks": CheckResults(difference="earlier")}, None),
)
def test_differing_steps_after_a_move_suspect_the_old_node(changes, expected):
    status = update(**{"report": DIFFERENT, "last_recovery": MOVED} | changes)
    assert (status.checks.move, [each.node for each in status.node_failures]) == (expected, ["old"] * bool(expected))
