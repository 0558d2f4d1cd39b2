from dataclasses import replace

import pytest

from benchmarks.no_harm.generated import verdicts
from benchmarks.no_harm.generated.compatibility import judge_cells
from benchmarks.no_harm.generated.judge import Restart, RunRecord, find_going_back, list_harms, parse_restarts
from benchmarks.no_harm.generated.pipelines import HEALTHY_PIPELINES, PIPELINES
from benchmarks.no_harm.generated.recipes import (
    HABITS,
    HEALTHY_ACTIONS,
    RANDOMNESS,
    SIZINGS,
    UNEVEN,
    draw_healthy_recipe,
    draw_recipe,
)
from benchmarks.no_harm.generated.source import render_script
from benchmarks.no_harm.generated.states import KINDS, PLACES

LOG = "run_dir/train.log"
GOOD = RunRecord(has_succeeded=True, weights=[[1.0, 2.0]], files={LOG: frozenset({"1", "2"})})
FAILED = RunRecord(has_succeeded=False)


def judge(ours, torchrun=GOOD, undisturbed=(GOOD,), rounding=0):
    return [harm.kind for harm in list_harms(ours, torchrun, undisturbed, rounding)]


def shift(distance):
    return replace(GOOD, weights=[[1.0 + distance, 2.0]])


def test_failure_counts_only_if_torchrun_succeeds():
    assert judge(FAILED) == ["failed"]
    assert judge(FAILED, FAILED) == []


def test_job_may_fail_only_if_its_last_model_has_diverged():
    last, first = replace(GOOD, weights=[[1.0], []]), replace(GOOD, weights=[[], [1.0]])
    assert judge(FAILED, last, [last]) == judge(last, last, [last]) == []
    assert judge(FAILED, first, [first]) == ["failed"]


def test_broken_script_must_fail():
    assert judge(FAILED, FAILED, [FAILED]) == []
    assert judge(replace(FAILED, has_hung=True), FAILED, [FAILED]) == ["hung"]
    assert judge(GOOD, FAILED, [FAILED]) == ["hidden failure"]


@pytest.mark.parametrize("torchrun", [GOOD, FAILED])
def test_rows_of_others_must_stay(torchrun):
    files = {**GOOD.files, "scores.csv": frozenset({"other-1,1.0"})}
    ours = replace(GOOD, files=files, foreign_rows=frozenset({"other-1"}))
    assert judge(ours, torchrun) == []
    assert judge(replace(ours, foreign_rows=frozenset({"other-1", "other-2"})), torchrun) == ["destroyed"]


@pytest.mark.parametrize("torchrun", [GOOD, FAILED])
@pytest.mark.parametrize("weights", [[[1.0 + 1e-7, 2.0]], [[1.0]], [[]], []])
def test_exact_script_needs_equal_weights(torchrun, weights):
    assert judge(replace(GOOD, weights=weights), torchrun) == ["other weights"]


def test_weights_may_differ_by_what_noise_and_rounding_explain():
    noisy = [shift(-0.01), shift(0.01)]
    assert judge(shift(0.03), noisy[0], noisy) == judge(shift(1e-5), rounding=1e-4) == []
    assert judge(shift(0.05), noisy[0], noisy) == judge(shift(1e-3), rounding=1e-4) == ["other weights"]


def test_results_of_both_references_are_right():
    restarted = replace(shift(1), files={LOG: frozenset({"2", "3"}), "extra": frozenset()})
    assert judge(GOOD, restarted) == judge(restarted, restarted) == []


@pytest.mark.parametrize(("messages", "is_worse"), [(9, True), (10, False), (23, False), (24, True)])
def test_queue_may_lose_as_many_messages_as_under_torchrun(messages, is_worse):
    ours, torchrun = replace(shift(1), messages=messages), replace(shift(2), messages=10)
    assert bool(judge(ours, torchrun, [replace(GOOD, messages=24)])) == is_worse


@pytest.mark.parametrize("files", [{}, {LOG: frozenset({"2"})}])
def test_missing_files_and_rows_count(files):
    assert judge(replace(GOOD, files=files)) == ["less output"]


def test_rotation_may_shift_twice():
    reference = replace(GOOD, files={"backup-1.pt": frozenset("a")})
    assert judge(replace(GOOD, files={"backup-1.pt": frozenset("b")}), reference, [reference]) == []


def test_restarts_are_read_from_the_output_of_rank_zero():
    lines = ["start 0", "step 0 1 14", "step 1 1 15", "start 1", "start 0", "start 0", "step 0 1 13", "step 0 1 14"]
    log = "".join(f"[rank] trace: {line}\n" for line in [*lines, "start 0", "step 0 0 1"])
    restarts = parse_restarts(log)
    assert [restart.describe() for restart in restarts] == ["1:14->1:12", "1:14->0:0"]


@pytest.mark.parametrize(
    ("continued", "is_needless"),
    [([(1, 12)], False), ([(1, 12), (1, 9)], False), ([(1, 12), (1, 6)], True), ([(1, 0)], True), ([(0, 20)], True)],
)
def test_healthy_job_continues_from_a_recent_snapshot(continued, is_needless):
    ours = replace(GOOD, restarts=[Restart((1, 14), moment) for moment in continued])
    assert bool(find_going_back(ours, snapshot_steps=3)) == is_needless
    repeated = replace(ours, restarts=[*ours.restarts, Restart((1, 22), continued[-1])])
    assert bool(find_going_back(repeated, snapshot_steps=3)) == is_needless


@pytest.mark.parametrize(
    ("change", "is_needless"),
    [
        ({}, False),
        ({"verdict": "Failed"}, True),
        ({"method": "Checkpoint"}, True),
        ({"lostSteps": 5}, True),
        ({"fault": "sigterm"}, True),
        ({"fault": "sigterm", "method": "Checkpoint", "lostSteps": 0}, False),
        ({"recoveryExact": "False"}, True),
    ],
)
def test_recipe_continues_from_its_snapshot(change, is_needless):
    row = {"fault": "kill-rank-0", "afterStep": 10, "lostSteps": 3, "method": "Memory", "verdict": "Identical"}
    cell = row | {"detail": "a cause", "recoveryExact": "True", "recoveryMessage": "a loss"} | change
    assert bool(judge_cells([cell]).detail) == is_needless


def test_recipes_cover_everything_and_compile():
    seen = set()
    for seed in range(1000):
        recipe = draw_recipe(seed)
        traits = {*recipe.habits.items(), recipe.uneven, (recipe.client, recipe.sizing), recipe.pipeline}
        traits |= {trait for state in recipe.states for trait in (state.kind, state.place)}
        if traits - seen:
            assert recipe == draw_recipe(seed)
            compile(render_script(recipe), "train.py", "exec")
        seen |= traits
    for table in (HABITS, SIZINGS):
        assert seen >= {(name, variant) for name, variants in table.items() for variant in variants}
    assert seen >= {*KINDS, *PLACES, *UNEVEN, *PIPELINES}


def test_healthy_scripts_have_all_kinds_and_cannot_start_over_unnoticed():
    seen = set()
    for seed in range(100):
        killed, stopped = recipes = [draw_healthy_recipe(seed, action) for action in HEALTHY_ACTIONS]
        assert killed.client != "plain" and killed.remove_faults() == stopped.remove_faults()
        seen |= {killed.pipeline, killed.randomness}
        for recipe in recipes:
            restart = Restart((recipe.fault.trial, recipe.fault.step - 1), (recipe.fault.trial, 0))
            assert find_going_back(replace(GOOD, restarts=[restart]), recipe.snapshot_steps)
    assert seen >= {*HEALTHY_PIPELINES, *RANDOMNESS}


def test_verdicts_accumulate_for_each_version(tmp_path, monkeypatch):
    monkeypatch.setattr(verdicts, "VERDICTS", tmp_path / "verdicts.json")
    verdict = {"labels": ["continued"], "restarts": ["0:14->0:12"]}
    for version, key in (("a", "1"), ("b", "1"), ("a", "2")):
        verdicts.VerdictStore(version).write("healthy", key, verdict)
    assert verdicts.VerdictStore("a").read("healthy") == {"1": verdict, "2": verdict}
    assert verdicts.VerdictStore("a").read("generated") == {}
