"""Tests what a rank records about its origin, and what it does with the decision about a state."""

import json
import sys
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock

import pytest
import xxhash

from disttrain_runtime.checkpoint.continuation import Decision, Origin
from disttrain_runtime.checkpoint.framework import FrameworkCheckpoints
from disttrain_runtime.checkpoint.framework.calls import CallIdentity, flatten_settings
from disttrain_runtime.errors import MixedSettingsError, RecoveryError, RunChangedError
from disttrain_runtime.rank import searches
from disttrain_runtime.rank.input_files import InputFile
from disttrain_runtime.recovery.client import Finished, FromScript, FromSnapshot
from disttrain_runtime.recovery.restore import edits, lineage
from disttrain_runtime.recovery.restore.lineage import Lineage, decode_origin, encode_origin

pytestmark = pytest.mark.torch
SNAPSHOT = FromSnapshot(step=20, world_size=1)
SOURCE = "def loss(a, b):\n    return (a - b) ** 2\n"


def fail(error, _):
    raise error


def create_check(job="a", rate="0.01", chosen_step=None, checkpoints=None, **files):
    runtime = Mock(exit_with_failure=fail)
    runtime.config.identity = Mock(code_id=job, job_uid=job, record=None)
    runtime.config.run.checkpoint = Mock(resume="IfUnfinished", resume_from_step=chosen_step)
    identity = CallIdentity(framework="", model="", settings={}, output_dir="")
    group = Mock(world_size=1, broadcast=lambda verdict: verdict)
    check = edits.OriginCheck(runtime, group, Mock(identity=identity, is_task=False), checkpoints)
    check.origin = replace(check.origin, input_files=files)
    check.record_hyperparameters({"lr": rate})
    return check


def save(check):
    return Mock(lineage=Lineage(origin=encode_origin(check.origin)).encode())


@pytest.fixture(autouse=True)
def module(tmp_path, monkeypatch):
    """The file of the only module. Each start reads it again, as a new process would."""
    (path := tmp_path / "losses.py").write_text(SOURCE)
    monkeypatch.setattr(lineage, "list_user_modules", lambda: {"losses": str(path)})
    monkeypatch.setattr(lineage, "_describe_module", lineage._describe_module.__wrapped__)
    monkeypatch.setattr(edits, "share_inputs", lambda _, own: own)
    return path


@pytest.mark.parametrize(
    ("text", "change"),
    [
        ('"""Losses."""\n\ndef loss(\n    a, b\n):\n    """The square."""\n    return (a-b)**2  # A comment.\n', ""),
        (SOURCE.replace("-", "+"), "the edit of losses.py"),
        ("def loss(", "the edit of losses.py"),
    ],
)
def test_only_an_edit_of_the_code_ends_the_comparison_of_steps(module: Path, text, change):
    state = save(create_check())
    module.write_text(text)
    check = create_check()
    assert check.decide(state, SNAPSHOT, Mock()) == bool(change)
    assert (check.verdict.change, check.report(20)) == (change, not change)


@pytest.mark.parametrize(
    "start",
    [
        FromScript(step=20, path=Path("own")),
        Finished(step=20, path=Path("own"), world_size=1, digest="", has_optimizers=True),
    ],
)
def test_state_that_the_job_has_accepted_is_not_refused(module: Path, start):
    state = save(create_check())
    module.write_text(SOURCE.replace("-", "+"))
    assert create_check("b").decide(state, start, Mock())


@pytest.mark.parametrize(
    ("saver", "chosen_step", "is_compared"), [("a", 20, False), ("a", None, True), ("b", 20, True)]
)
def test_only_the_abandoned_steps_are_not_compared(saver, chosen_step, is_compared):
    check = create_check("b", chosen_step=chosen_step)
    check.decide(save(create_check(saver)), SNAPSHOT, Mock())
    assert check.report(20) == is_compared


@pytest.mark.parametrize(("is_long", "error"), [(False, RecoveryError), (True, RunChangedError)])
def test_long_call_stops_instead_of_beginning_again(is_long, error):
    checkpoints, abandon = Mock(FrameworkCheckpoints, must_keep_calls=lambda: is_long), Mock()
    with pytest.raises(error, match=r"settings that have changed \(lr\)"):
        create_check(rate="0.5", checkpoints=checkpoints).decide(save(create_check()), SNAPSHOT, abandon)
    assert abandon.called != is_long


@pytest.mark.parametrize(
    ("source", "is_search"),
    [("pass", False), ("import optuna", True), ("from optuna import Study; study = Study(); del Study", True)],
)
def test_library_shows_a_search_only_if_the_script_uses_it(monkeypatch, source, is_search):
    monkeypatch.setitem(sys.modules, "optuna", library := ModuleType("optuna"))
    library.Study = type("Study", (), {"__module__": "optuna.study"})
    exec(f"{source}\nfound = ask()", variables := {"__name__": "__main__", "ask": searches.is_in_search})
    assert variables["found"] == is_search


def test_only_a_library_that_calls_the_script_makes_a_trial():
    study = pytest.importorskip("optuna").create_study()
    study.optimize(lambda _: searches.is_in_trial(), n_trials=1)
    exec("found = ask()", own := {"__name__": "orion.train", "__file__": __file__, "ask": searches.is_in_trial})
    assert (study.best_value, own["found"]) == (1, False)


def test_accepted_edit_waits_for_every_changed_file():
    state = save(create_check(**dict.fromkeys(["config", "dropout"], InputFile(numbers="0.01"))))
    check = create_check(rate="0.5", config=InputFile(numbers="0.5"), dropout=InputFile(numbers="0.3", is_mixed=True))
    with pytest.raises(MixedSettingsError, match="dropout"):
        check.decide(state, SNAPSHOT, Mock())


def test_edit_during_the_start_is_found_by_the_next_one():
    early = create_check(config=InputFile(numbers="0.5", is_own=True, is_recent=True))
    assert not early.decide(save(create_check(config=InputFile(numbers="0.01"))), SNAPSHOT, Mock())
    assert create_check(rate="0.5", config=InputFile(numbers="0.5")).decide(save(early), SNAPSHOT, Mock())


def test_state_of_0_7_continues_unless_its_code_was_edited(module: Path):
    code = {"losses": xxhash.xxh3_64_hexdigest(SOURCE.encode()), "<image>": "sha256:aa"}
    fields = {"job_uid": "a", "world_size": 1, "code": code, "hyperparameters": {"lr": "0.04"}}
    state = Mock(lineage=json.dumps(fields))
    for check in map(create_check, "ab"):
        check.decide(state, SNAPSHOT, Mock())
        assert check.verdict.decision is Decision.CONTINUE and check.report(20)
    module.write_text(SOURCE.replace("-", "+"))
    with pytest.raises(RunChangedError, match=r"the edit of losses\.py"):
        create_check("b").decide(state, SNAPSHOT, Mock())


@pytest.mark.parametrize("state", ["", '{"inputs": {"rate": "ab12"}, "settings": "cd34"}'])
@pytest.mark.parametrize("saver", "ab")
def test_state_without_an_origin_continues(state, saver):
    assert not create_check().decide(Mock(lineage=state, job_uid=saver), SNAPSHOT, Mock())


def test_origin_has_no_plain_hash_of_a_string():
    origin = Origin(code_id="a", settings=flatten_settings({"activation": "relu"}))
    state = Lineage(origin=encode_origin(origin)).encode()
    assert origin.settings["activation"] not in state and decode_origin(state, origin) == origin
