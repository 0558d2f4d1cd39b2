"""Tests how the calls of a script are told apart."""

from dataclasses import replace

import pytest

from disttrain_runtime.checkpoint.framework.calls import (
    WEIGHTS_VERSION,
    CallIdentity,
    CallRecord,
    LoopEntry,
    choose_directories,
    describe_shard_conflict,
    rate_match,
)
from disttrain_runtime.rank.input_files import InputFile
from disttrain_runtime.training_calls.frames import find_iteration

pytestmark = pytest.mark.torch
ENTRY = LoopEntry(
    run="a", callers="", is_named=True, numbers={"fold": "0"}, texts={}, hyperparameters={"lr": "0.1"}, data=0,
    is_repeated=False, arguments="", schedule="", weights=0, has_optimizer_state=False, weights_version=WEIGHTS_VERSION,
)  # fmt: skip
RESUMED = {"weights": 1, "has_optimizer_state": True, "numbers": {"fold": "0", "first": "2"}}


@pytest.mark.parametrize(
    ("source", "num_keys", "is_named"),
    [
        ("train(0)\ntrain(1)", 1, True),
        ("for fold in range(2):\n    train(fold)", 2, True),
        ("for day in ['2020-01-01', '2020-01-02']:\n    train(day)", 2, True),
        ("for config in [{'lr': 1}, {'lr': 2}]:\n    train(config)", 2, True),
        ("import time\nfor out in [f'{n}/{time.time_ns()}' for n in 'ab']:\n    train(out)", 2, True),
        ("[train(fold) for fold in range(2)]", 2, True),
        ("for _ in range(2):\n    train(0)", 2, False),
        ("for split in [object(), object()]:\n    train(split)", 1, False),
        ("n = 0\nwhile n < 2:\n    train(n)\n    n += 1", 2, False),
    ],
)
def test_iteration_follows_the_enclosing_loops(tmp_path, source, num_keys, is_named):
    (path := tmp_path / "train.py").write_text(source)
    found = []
    variables = {"__name__": "__main__", "train": lambda _: found.append(find_iteration())}
    exec(compile(source, path, "exec"), dict(variables))
    exec(compile(source, path, "exec"), dict(variables))
    assert found[:2] == found[2:]
    assert (len(set(found)), found[0].is_named) == (num_keys, is_named)


def describe_loop(position=1, iteration="", **changes):
    entry = replace(ENTRY, **changes)
    identity = CallIdentity(framework="Loop", model="", settings={}, output_dir="", iteration=iteration, entry=entry)
    return CallRecord(identity=identity, position=position, job_uid=entry.run)


@pytest.mark.parametrize(
    ("changes", "continues_unfinished", "skips_finished"),
    [
        pytest.param({"position": 2}, True, True, id="same call"),
        pytest.param({"iteration": "1"}, False, False, id="other fold"),
        pytest.param({"weights": 1}, True, True, id="no seed"),
        pytest.param({"weights": 1, "is_named": False}, True, False, id="next model of an ensemble"),
        pytest.param({"weights": 1, "run": "b"}, True, False, id="warm start"),
        pytest.param({"callers": "other"}, False, False, id="other line"),
        pytest.param({"schedule": "longer"}, True, False, id="other schedule"),
        pytest.param({"numbers": {"port": "1"}, "position": 2}, True, False, id="drawn number"),
        pytest.param({"numbers": {"fold": "1"}, "is_repeated": True}, False, False, id="other number in a search"),
        pytest.param({"callers": "other", "weights": 1}, False, False, id="next call without a seed"),
        pytest.param({"loop": "other", **RESUMED}, False, False, id="second phase"),
        pytest.param({"source": "b", "run": "b"}, True, True, id="edit around the loop"),
        pytest.param({"source": "b", "run": "b", "loops": {"": "b"}}, True, False, id="edit in the loop"),
        pytest.param({"source": "b", "loop": "new", "loops": {"": ""}}, False, False, id="inserted loop"),
        pytest.param({"world_size": 2, "hyperparameters": {"lr": "0.2"}}, True, True, id="more ranks"),
        pytest.param({"data": 1}, True, False, id="other split"),
        pytest.param({"hyperparameters": {"lr": "0.2"}}, False, False, id="other trial"),
        pytest.param({**RESUMED, "hyperparameters": {"lr": "0.2"}}, True, False, id="own resume"),
    ],
)
def test_loop_in_doubt_is_not_skipped(changes, continues_unfinished, skips_finished):
    records = [describe_loop(), replace(describe_loop(), is_finished=True)]
    matches = [bool(rate_match(record, describe_loop(**changes), allow_changes=False)) for record in records]
    assert matches == [continues_unfinished, skips_finished]


def with_file(name, numbers, **flags):
    return {"input_files": {name: InputFile(numbers=numbers, **flags)}}


@pytest.mark.parametrize(
    ("changes", "continues"),
    [
        pytest.param(with_file("a.yaml", "0.2"), True, id="edited file"),
        pytest.param(with_file("a.py", "0.2") | {"callers": "other"}, True, id="edited line of the caller"),
        pytest.param(with_file("a.yaml", "0.1"), False, id="drawn rate"),
        pytest.param(with_file("a.py", "0.1 0.7"), False, id="drawn rate and another edit"),
        pytest.param(with_file("a.yaml", "0.2", is_own=True), False, id="generated file"),
        pytest.param(with_file("b.yaml", "0.2"), False, id="file of another trial"),
        pytest.param(with_file("a.yaml", "0.2") | {"callers": "other"}, False, id="skipped call"),
        pytest.param(with_file("a.yaml", "0.2") | {"iteration": "1"}, False, id="edited sweep"),
    ],
)
def test_other_rate_continues_only_after_an_edit(changes, continues):
    record = describe_loop(input_files=dict.fromkeys(["a.yaml", "a.py"], InputFile(numbers="0.1")))
    call = describe_loop(hyperparameters={"lr": "0.2"}, **changes)
    assert bool(rate_match(record, call, allow_changes=False)) is continues


@pytest.mark.parametrize(("words", "continues"), [("k/abc", False), ("k/def", True)])
def test_fold_continues_with_an_edited_count(words, continues):
    record = describe_loop(
        iteration="1", is_repeated=True, numbers={"epochs": "4"}, **with_file("a", "", words="k/abc")
    )
    call = describe_loop(iteration="1", is_repeated=True, numbers={"epochs": "8"}, **with_file("a", "", words=words))
    assert bool(rate_match(record, call, allow_changes=False)) is continues
    assert call.identity.entry.list_changed_settings(record.identity.entry) == ["epochs"] * continues


def test_drawn_seed_and_a_changed_file_are_the_same_run():
    old = replace(ENTRY, numbers={"seed": "1"}, **with_file("a.yaml", "0.1"))
    assert replace(ENTRY, numbers={"seed": "2"}, **with_file("a.yaml", "0.2")).is_same_run(old)


def test_edited_program_does_not_take_a_later_trial_of_the_command():
    first = replace(describe_loop(**with_file("a.yaml", "0.1")), is_finished=True)
    second = describe_loop(**with_file("a.yaml", "0.1"), hyperparameters={"lr": "0.2"})
    call = describe_loop(**with_file("a.yaml", "0.3"), hyperparameters={"lr": "0.3"})
    assert choose_directories([call], {"call-0001": first, "call-0002": second}, allow_changes=False) == ["call-0003"]


@pytest.mark.parametrize(("program", "expected"), [("fold 0", 3), ("fold 1", 2), ("changed", 3)])
def test_second_job_does_not_take_a_later_program(program, expected):
    records = {
        "call-0001": replace(describe_loop(), program_without_times="fold 0", is_finished=True),
        "call-0002": replace(describe_loop(), program_without_times="fold 1"),
    }
    call = replace(describe_loop(run="b"), program_without_times=program)
    assert choose_directories([call], records, allow_changes=True) == [f"call-{expected:04d}"]


@pytest.mark.parametrize(("seed", "is_skipped"), [(42, False), (2**60, True)])
def test_edited_seed_is_another_experiment(seed, is_skipped):
    record = replace(describe_loop(seed=str(seed)), is_finished=True, is_exhausted=True)
    call = describe_loop(run="b", source="b", weights=1, seed=str(seed + 1))
    assert bool(rate_match(record, call, allow_changes=True)) is is_skipped


@pytest.mark.parametrize(
    ("changes", "refuses_unfinished", "refuses_finished"),
    [
        pytest.param({}, False, False, id="same partition"),
        pytest.param({"world_size": 2, "run": "b"}, True, True, id="more ranks"),
        pytest.param({"world_size": 2}, True, False, id="next program"),
        pytest.param({"partition": "b", "run": "b"}, True, False, id="other mesh"),
        pytest.param({"partition": "b", "is_repeated": True}, False, False, id="other model in a search"),
        pytest.param({"partition": "b", "position": 2}, False, False, id="next call"),
        pytest.param({"world_size": 2, **RESUMED}, False, False, id="own resume"),
    ],
)
def test_sharded_loop_does_not_start_over_in_another_partition(changes, refuses_unfinished, refuses_finished):
    for is_finished, expected in ((False, refuses_unfinished), (True, refuses_finished)):
        record = replace(describe_loop(can_resize=False), is_finished=is_finished)
        assert bool(describe_shard_conflict(record, describe_loop(**changes), is_match=False)) == expected
