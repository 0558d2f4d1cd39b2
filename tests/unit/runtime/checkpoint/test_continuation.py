"""The decision about a state, for each kind of change and each relation between the two starts."""

from dataclasses import replace

import pytest

from disttrain_runtime.checkpoint.continuation import Chooser, Decision, Module, Origin, decide_start
from disttrain_runtime.rank.input_files import InputFile

pytestmark = pytest.mark.torch

SETTINGS = {
    "model.rate": "0.1", "batch_size": "64", "max_epochs": "4", "seed": "1", "model.activation": "a",
    "model.run_name": "a", "model.hparams.data_dir": "a", "model.optimizer_name": "a", "warmup": "30",
    "data.num_workers": "8", "model.hparams.args.master_addr": "a", "model.gpu_name": "a", "model.git_commit": "a",
    "model.mean": "0.48123456", "learning_rate": "0.0012345678",
}  # fmt: skip
SAVED = Origin(
    code_id="a",
    run="first",
    world_size=2,
    modules={"losses": Module(file="losses.py", contents="a", syntax="a")},
    settings=SETTINGS,
    hyperparameters={"lr": "0.1"},
    input_files={"config.yaml": InputFile(numbers="0.1", words="k/abc")},
)
DECISIONS = dict(zip("CTBR", Decision, strict=True))
NEW_RATE = {"hyperparameters": {"lr": "0.2"}}
ALONE, SEARCH = {"chooser": Chooser.NOTHING}, {"chooser": Chooser.SEARCH}
EDITED_WORDS = {"input_files": {"config.yaml": InputFile(numbers="0.1", words="k/def")}}


def with_settings(**changes):
    return {"settings": {name: changes.get(name.rpartition(".")[2], value) for name, value in SETTINGS.items()}}


def with_module(syntax):
    return {"modules": {"losses": Module(file="losses.py", contents="b", syntax=syntax)}}


def with_config(numbers, **flags):
    return {"input_files": {"config.yaml": InputFile(numbers=numbers, **flags)}}


# The letters are for a restart, the restart of a finished call, the restart of a task, and a new job.
TABLE = {
    "nothing": ({}, "CCCC"),
    "comment": (with_module("a"), "CCCC"),
    "module": (with_module("b"), "TTTR"),
    "module that is imported later": ({"modules": {}}, "CCCC"),
    "run name": (with_settings(run_name="b"), "CCCC"),
    "address": (with_settings(master_addr="b"), "CCCC"),
    "another node": (with_settings(num_workers="16", gpu_name="b"), "CCTC"),
    "another node and a drawn count": (with_settings(num_workers="16", batch_size="32"), "BBTR"),
    "commit": (with_settings(git_commit="b"), "CCCC"),
    "other name": (with_settings(data_dir="b"), "CBTR"),
    "name of a method": (with_settings(optimizer_name="b"), "BBTR"),
    "seed": (with_settings(seed="2"), "CBTR"),
    "drawn rate": (with_settings(rate="0.2"), "BBTR"),
    "drawn rate of the optimizer": (NEW_RATE, "BBTR"),
    "drawn optimizer": ({"hyperparameters": {"lr": "0.1", "momentum": "0.9"}}, "BBTR"),
    "drawn word": (with_settings(activation="b"), "BBTR"),
    "drawn count": (with_settings(batch_size="32"), "BBTR"),
    "word and count of a single call": (with_settings(activation="b", warmup="7") | ALONE, "CBTR"),
    "attribute of a single call": (with_settings(mean="0.9") | ALONE, "CBTR"),
    "drawn rate of a single call": (with_settings(rate="0.2") | NEW_RATE | ALONE, "BBTR"),
    "drawn length": (with_settings(max_epochs="8"), "BBTR"),
    "length of a single call": (with_settings(max_epochs="8") | ALONE, "CBTR"),
    "edited count": (with_settings(warmup="7") | EDITED_WORDS, "CBTR"),
    "edited count and a drawn rate": (with_settings(warmup="7") | EDITED_WORDS | NEW_RATE, "BBTR"),
    "count in a generated file": (with_settings(warmup="7") | with_config("0.1", words="k/def", is_own=True), "BBTR"),
    "measured statistic": (with_settings(mean="0.47987654"), "CCTR"),
    "chosen number near the old one": (with_settings(mean="0.48"), "BBTR"),
    "close draw of a search": (with_settings(mean="0.47987654") | SEARCH, "BBTR"),
    "distant draw": (with_settings(learning_rate="0.0023456789"), "BBTR"),
    "rate after a warm-up": (with_settings(learning_rate="0.0023456789") | {"has_warmed_up": True}, "CCTR"),
    "search and an edited module": (NEW_RATE | with_module("b") | SEARCH, "BBTR"),
    "search and an edited word": (with_settings(warmup="7") | EDITED_WORDS | SEARCH, "BBTR"),
    "seeded search and an edited module": (with_module("b") | SEARCH, "TTTR"),
    "seeded search and an edited rate": (NEW_RATE | with_config("0.2") | SEARCH, "TTTR"),
    "search and a resize": ({"hyperparameters": {"lr": "0.7"}, "world_size": 4} | SEARCH, "BBTR"),
    "seeded search and a resize": (NEW_RATE | with_settings(warmup="7") | {"world_size": 4} | SEARCH, "CCTC"),
    "edited rate": (NEW_RATE | with_settings(rate="0.2") | with_config("0.2"), "TTTR"),
    "drawn rate and an edited comment": (NEW_RATE | with_module("a"), "BBTR"),
    "drawn rate and another edited number": (NEW_RATE | with_config("0.1 0.7"), "BBTR"),
    "drawn rate in a generated file": (NEW_RATE | with_config("0.2", is_own=True), "BBTR"),
    "other number in a configuration": (with_config("0.7"), "CCCC"),
    "own resume": (NEW_RATE | {"trained_weights": 1}, "CCTC"),
    "resize": (NEW_RATE | with_settings(batch_size="32", warmup="7") | {"world_size": 4}, "CCTC"),
    "resize and another rate": ({"hyperparameters": {"lr": "0.7"}, "world_size": 4}, "CCTR"),
    "variables of a suspended job": (NEW_RATE | {"run": "second"}, "TTTR"),
}


@pytest.mark.parametrize(("changes", "expected"), TABLE.values(), ids=TABLE)
def test_decision(changes, expected):
    start = replace(SAVED, **changes)
    unasked = [
        decide_start(SAVED, start),
        decide_start(SAVED, start, is_finished=True),
        decide_start(SAVED, start, is_task=True),
        decide_start(SAVED, replace(start, code_id="b")),
    ]
    assert [verdict.decision for verdict in unasked] == [DECISIONS[code] for code in expected]
    asked = [
        decide_start(SAVED, replace(start, code_id="a#1")),
        decide_start(SAVED, replace(start, code_id="b#1")),
        decide_start(SAVED, replace(start, code_id="b"), allows_changes=True),
    ]
    assert {verdict.decision for verdict in asked} == {Decision.TAKE_SETTINGS}
    assert decide_start(SAVED, start, allows_changes=True) == unasked[0], "the policy is only for an earlier job"


@pytest.mark.parametrize(
    ("kind", "change"),
    [
        ("comment", ""),
        ("other name", ""),
        ("module", "the edit of losses.py"),
        ("edited rate", "the edit of config.yaml"),
        ("edited count", "the edit of config.yaml"),
        ("measured statistic", "settings that have changed (model.mean)"),
        ("word and count of a single call", ""),
        ("seed", "settings that have changed (seed)"),
    ],
)
def test_restart_names_what_can_reach_the_result(kind, change):
    assert decide_start(SAVED, replace(SAVED, **TABLE[kind][0])).change == change


@pytest.mark.parametrize(("code_id", "allows_changes"), [("a#1", False), ("b#1", False), ("b", True)])
@pytest.mark.parametrize(
    ("kind", "expected"),
    [("search and an edited module", "B"), ("seeded search and an edited module", "T"),
     ("seeded search and an edited rate", "T")],
)  # fmt: skip
def test_request_to_continue_explains_no_draw_of_a_trial(kind, expected, code_id, allows_changes):
    start = replace(SAVED, **TABLE[kind][0], is_trial=True, code_id=code_id)
    assert decide_start(SAVED, start, allows_changes=allows_changes).decision is DECISIONS[expected]


def test_repeated_steps_judge_what_a_single_call_may_have_drawn():
    verdict = decide_start(SAVED, replace(SAVED, **TABLE["word and count of a single call"][0]))
    assert (verdict.change, verdict.doubt) == ("", "settings that have changed (model.activation, warmup)")
