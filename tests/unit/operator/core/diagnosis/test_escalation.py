"""The table of the escalation: for each history of a fault, the response to every occurrence."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.diagnosis.escalation import RESTART, Experiment, choose_response
from disttrain_operator.core.model import Occurrence, Response, Suspect, Symptom


def build(symptom: Symptom, **defaults: Any) -> Any:
    """Return a builder whose argument lists suspects: "1b" is worker 1 on node b, and "1b+" is its next pod there."""

    def occur(suspects: str = "", **fields: Any) -> Occurrence:
        return Occurrence(
            incarnation=1,
            symptom=symptom,
            suspects=tuple(Suspect(int(text[0]), text, text[1]) for text in suspects.split()),
            **{"failure_class": FailureClass.CODE, "signature": "same", "step": 30, **defaults, **fields},
        )

    return occur


error, exception, hardware = build(Symptom.ERROR), build(Symptom.EXCEPTION), build(Symptom.HARDWARE)
mount, link = build(Symptom.ERROR, may_be_mount=True), build(Symptom.ERROR, is_ambiguous=True)
pause, long_pause = build(Symptom.PAUSE, may_be_mount=True), build(Symptom.LONG_PAUSE, may_be_mount=True)
damage, tie, slow = build(Symptom.WRONG_STATE), build(Symptom.WRONG_STATE, is_ambiguous=True), build(Symptom.SLOWNESS)
hung_mount = build(Symptom.HUNG_MOUNT, may_be_mount=True)
cut, mismatch = build(Symptom.CUT_LINK, failure_class=FailureClass.HANG), build(Symptom.MISMATCH)
unlocated = build(Symptom.ERROR, failure_class=FailureClass.NETWORK, is_ambiguous=True)

# fmt: off
TABLE = {
    "exception follows the rank": (
        [error("1b"), exception("1b"), exception("1b+"), exception("1c")], "restart, replace 1, leave b, fail"),
    "exception on two nodes at once": ([error("0a"), exception("0a 1b"), exception("1b")], "restart, retry, fail"),
    "exception on two nodes in turn": ([error("0a"), exception("1b"), exception("1b")], "restart, retry, fail"),
    "exception at other steps": ([error("0a"), exception("1b"), exception("1b", step=29)], "restart, retry, retry"),
    "two pods on one node": ([error("0a"), exception("1a"), exception("0a+")], "restart, replace 0 1, leave a"),
    "second pod reports late": ([error("0a"), exception("0a"), exception("1a")], "restart, replace 0, leave a"),
    "new pod is on another node": ([error("1b"), exception("1b"), exception("1c")], "restart, replace 1, fail"),
    "no room on another node": (
        [error("1b"), exception("1b"), exception("1b+"), exception("1b+")], "restart, replace 1, leave b, fail"),
    "pod dies each time": ([error("1b"), error("1b+"), error("1c")], "restart, leave b, retry"),
    "unrelated errors": ([error("0a", signature="other"), error("1b"), error("1b")], "restart, restart, replace 1"),
    "different errors in one pod": ([error("1b", signature="other"), error("1b")], "restart, replace 1"),
    "peer reports a known error first": (
        [error("0a"), exception("0a"), link("1b 0a+", signature="other"), exception("0a+")],
        "restart, replace 0, restart, leave a"),
    "no suspect": ([error(), error(), error()], "restart, retry, retry"),
    "mount dies in all pods": ([mount("0a"), mount("1b"), mount("0a+ 1b+")], "restart, replace all, retry"),
    "second dead mount appears late": ([mount("0a"), mount("0a"), mount("1b")], "restart, replace 0, replace all"),
    "two dead mounts on one node": ([mount("0a"), mount("0a"), mount("1a")], "restart, replace 0, replace 1"),
    "mount hangs": ([hung_mount("0a 1a"), hung_mount("0a+")], "replace 0 1, leave a"),
    "hardware": (
        [hardware("0a"), hardware("0b"), hardware("0c"), hardware("0d")], "leave a, leave b, leave c, retry"),
    "broken link": (
        [link("1b 0a"), link("1b 0a"), link("1b+ 0a"), link("1b+ 0c"), link("1d 0c")],
        "restart, replace 1, leave a, leave b, retry"),
    "cut link of one pod": ([cut("1b"), cut("1b+"), cut("1c")], "replace 1, leave b, retry"),
    "cut link between two pods": (
        [cut("1b 0a", is_ambiguous=True), cut("1b+ 0a", is_ambiguous=True)], "replace 1, leave a"),
    "no rank stands out": (
        [unlocated(), unlocated(signature="hang"), unlocated(), unlocated()], "restart, restart, replace all, retry"),
    "different collectives": ([mismatch(), mismatch(step=25)], "restart, fail"),
    "pause at the same step": ([pause("0a"), pause("1b")], "restart, tolerate"),
    "pause at an earlier step": ([pause("1b"), pause("1b", step=25)], "restart, tolerate"),
    "read hangs on one node": (
        [pause("1b"), long_pause("1b", step=25), long_pause("1b+", step=25), long_pause("1c", step=25)],
        "restart, replace 1, leave b, tolerate"),
    "pause that never ends": (
        [pause("1b"), long_pause("1b"), long_pause("1b+"), long_pause("1c")], "restart, replace 1, leave b, tolerate"),
    "damage follows the rank": (
        [damage(), damage("1b", step=35), damage("1b+"), damage("1c")], "restart, replace 1, leave b, tolerate"),
    "damage on another node": ([damage("1b"), damage("0a")], "restart, tolerate"),
    "damage at ever later steps": (
        [damage(name, step=30 + 5 * n, verified_step=28 + 5 * n) for n, name in enumerate(["1b", "0a"] * 2)],
        "restart, restart, restart, tolerate"),
    "all replicas differ": ([damage(), damage()], "restart, tolerate"),
    "two replicas differ": (
        [tie("0a 1b"), tie("0a 1b"), tie("0a+ 1b"), tie("0a+ 1c"), tie("0d 1c")],
        "restart, replace 0, leave b, leave a, tolerate"),
    "straggler": ([slow("1b"), slow("1c")], "leave b, tolerate"),
}
ON_ONE_NODE = {
    "exception": ([error("1a"), exception("1a"), exception("1a+")], "restart, replace 1, fail"),
    "hardware": ([hardware("1a")], "replace 1"),
    "damage": ([damage("1a"), damage("1a"), damage("1a+")], "restart, replace 1, tolerate"),
    "broken link": ([link("1a 0a")] * 4, "restart, replace 1, replace 0, retry"),
}
# fmt: on


def escalate(occurrences: list[Occurrence], **options: Any) -> str:
    history: list[Occurrence] = []
    words = []
    for current in occurrences:
        choice = choose_response(history, current, **options)
        experiment = choice if isinstance(choice, Experiment) else RESTART
        history.append(replace(current, response=experiment.response, targets=experiment.targets))
        words.append(describe(choice) if isinstance(choice, Experiment) else choice.name.lower())
    return ", ".join(words)


def describe(experiment: Experiment) -> str:
    if experiment.response is Response.LEAVE_NODE:
        return f"leave {' '.join(sorted({target.place for target in experiment.targets}))}"
    workers = " ".join(str(target.group_rank) for target in experiment.targets)
    return "restart" if experiment == RESTART else f"replace {workers or 'all'}"


@pytest.mark.parametrize(("occurrences", "responses"), TABLE.values(), ids=TABLE)
def test_responses(occurrences: list[Occurrence], responses: str) -> None:
    assert escalate(occurrences, can_leave_node=True) == responses


@pytest.mark.parametrize(("occurrences", "responses"), ON_ONE_NODE.values(), ids=ON_ONE_NODE)
def test_responses_without_another_node(occurrences: list[Occurrence], responses: str) -> None:
    assert escalate(occurrences, can_leave_node=False) == responses


@pytest.mark.parametrize(("suspicions", "response"), [(1, "restart"), (2, "leave b")])
def test_intermittent_fault_leaves_node(suspicions: int, response: str) -> None:
    assert escalate([damage("1b")], can_leave_node=True, suspicions=suspicions) == response
