"""Locates a fault by experiment: restart the ranks, then replace the suspect pods, and then leave their node.

`choose_response` is a function of the fault's history alone. It is the same for errors and findings, and for tasks and
scripts. `faults` keeps that history in the status. See docs/design/0075-escalation.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.model import Occurrence, Response, Suspect, Symptom

LINK_CLASSES = frozenset({FailureClass.NETWORK, FailureClass.HANG})
"""A broken link appears as either, depending on whose timeout comes first."""
MAX_HARDWARE_MOVES = 3
"""After this many moves without progress, there is no healthy node or the program causes the hardware error."""
MAX_SUSPICIONS = 2
"""A node is left at once if this many of the job's faults have begun only there, although each has passed."""


class Conclusion(Enum):
    """The outcome when no experiment is left."""

    FAIL = "Fail"
    """The error is the program's, and every restart would end in the same way."""
    RETRY = "Retry"
    """The error may pass with time, so the ranks restart until the budget is used up."""
    TOLERATE = "Tolerate"
    """The program continues, as it would under torchrun."""


@dataclass(frozen=True, slots=True)
class Experiment:
    """A stage of the escalation, and the workers to which it applies."""

    response: Response
    targets: tuple[Suspect, ...] = ()
    """For REPLACE_PODS, an empty tuple means all workers."""


RESTART = Experiment(Response.RESTART_RANKS)
_TOLERABLE = frozenset({Symptom.PAUSE, Symptom.LONG_PAUSE, Symptom.WRONG_STATE, Symptom.SLOWNESS})
_VARYING_STEP_CLASSES = frozenset({FailureClass.OOM, FailureClass.NON_FINITE, FailureClass.DIVERGENCE})
"""Which allocation fails, and after which step the state is checked, differs between attempts."""


def choose_response(
    history: Sequence[Occurrence], current: Occurrence, *, can_leave_node: bool, suspicions: int = 0
) -> Experiment | Conclusion:
    """Return the next experiment, or the conclusion if there is none.

    Args:
        history: The earlier occurrences since training last made progress, oldest first, each with its response.
        current: The new occurrence.
        can_leave_node: Whether the job may have other nodes to go to.
        suspicions: How many earlier faults have begun on the node of `current`, if none has begun elsewhere.
    """
    move = Experiment(Response.LEAVE_NODE if can_leave_node else Response.REPLACE_PODS, current.suspects)
    if current.symptom is Symptom.HARDWARE:
        return Conclusion.RETRY if has_exhausted_moves(history) else move
    if current.symptom is Symptom.SLOWNESS:
        return Conclusion.TOLERATE if history else move
    same = [each for each in history if each.signature == current.signature]
    if current.symptom is Symptom.PAUSE and same:  # The clock may bring the same wait to another step.
        return Conclusion.TOLERATE
    related = [each for each in history if each in same or _get_places(each.suspects) & _get_places(current.suspects)]
    if current.is_ambiguous:  # A lost connection may only be the first sign of an error that is already known.
        related = [each for each in related if each.is_ambiguous or each in same or each.failure_class in LINK_CLASSES]
    if not related and current.symptom is not Symptom.HUNG_MOUNT:
        return move if can_leave_node and suspicions >= MAX_SUSPICIONS else RESTART
    if current.is_ambiguous:
        experiment = _try_next_candidate(related, current, can_leave_node=can_leave_node)
    else:
        experiment = _try_next_stage(related, same, current, can_leave_node=can_leave_node)
    return experiment or _conclude(history, same, current)


def has_exhausted_moves(history: Iterable[Occurrence]) -> bool:
    """Return whether hardware errors have followed the job too often for another move to help."""
    return sum(each.symptom is Symptom.HARDWARE for each in history) >= MAX_HARDWARE_MOVES


def _try_next_stage(
    related: Sequence[Occurrence], same: Sequence[Occurrence], current: Occurrence, *, can_leave_node: bool
) -> Experiment | None:
    if not current.suspects:
        return None
    seen = [suspect for each in (*same, current) if not each.is_ambiguous for suspect in each.suspects]
    is_pod_tested = all(_is_replaced(suspect, related) for suspect in current.suspects)
    if len(_get_places(seen)) > 1:
        # When a storage driver restarts, the mounts of all existing pods die together.
        return Experiment(Response.REPLACE_PODS) if current.may_be_mount and not is_pod_tested else None
    if not is_pod_tested and not any(_get_places(each.targets) & _get_places(seen) for each in same):
        return Experiment(Response.REPLACE_PODS, tuple({suspect.group_rank: suspect for suspect in seen}.values()))
    if not is_pod_tested and current.may_be_mount:
        return Experiment(Response.REPLACE_PODS, current.suspects)
    is_node_tested = _get_places(seen) <= _list_left_nodes(related)
    return Experiment(Response.LEAVE_NODE, current.suspects) if can_leave_node and not is_node_tested else None


def _try_next_candidate(
    related: Sequence[Occurrence], current: Occurrence, *, can_leave_node: bool
) -> Experiment | None:
    """Replace one of several suspects, such as the two ends of a link, and then leave their nodes one at a time."""
    moves = [each for each in related if each.response is not Response.RESTART_RANKS]
    untested = [suspect for suspect in current.suspects if not _is_replaced(suspect, related)]
    if len(moves) > len(current.suspects):
        return None
    if not moves or not can_leave_node:
        return Experiment(Response.REPLACE_PODS, tuple(untested[:1])) if untested else None
    moved = {target.group_rank for each in moves if each.response is Response.LEAVE_NODE for target in each.targets}
    left = _list_left_nodes(related)
    candidates = [s for s in (*untested, *current.suspects) if s.group_rank not in moved and s.place not in left]
    return Experiment(Response.LEAVE_NODE, tuple(candidates[:1])) if candidates else None


def _conclude(
    history: Sequence[Occurrence], same: Sequence[Occurrence], current: Occurrence
) -> Conclusion | Experiment:
    if current.symptom in _TOLERABLE:
        return Conclusion.TOLERATE if same else RESTART
    if not same or same[-1] is not history[-1] or not same[-1].symptom is current.symptom is Symptom.EXCEPTION:
        return Conclusion.RETRY
    is_same_step = same[-1].step == current.step or current.failure_class in _VARYING_STEP_CLASSES
    return Conclusion.FAIL if is_same_step else Conclusion.RETRY


def _is_replaced(suspect: Suspect, history: Iterable[Occurrence]) -> bool:
    """Return whether the worker has had a new pod, or the attempt to give it one, since the fault began."""
    return any(
        (each.response is Response.REPLACE_PODS and not each.targets)
        or any(target.group_rank == suspect.group_rank for target in each.targets)
        or any(old.group_rank == suspect.group_rank and old.uid != suspect.uid for old in each.suspects)
        for each in history
    )


def _list_left_nodes(history: Iterable[Occurrence]) -> set[str]:
    return _get_places(target for each in history if each.response is Response.LEAVE_NODE for target in each.targets)


def _get_places(suspects: Iterable[Suspect]) -> set[str]:
    return {suspect.place for suspect in suspects}
