"""Locates a fault by experiment: restart the ranks, then replace the suspect pods, and then leave their node.

Take a GPU that computes NaN on node-3, which runs worker 1:

1. The first NaN has no history. It may be a single flipped bit, so the ranks restart and repeat the steps.
2. The NaN returns in worker 1. That worker gets a new pod on the same node, so that only the pod changes.
3. The NaN returns again, and worker 1 leaves node-3.
4. Training passes the step. The last change was the node, and the workers on other nodes never had the NaN, so the
   verdict is that the node was faulty.

If the NaN had appeared on the new node too, no experiment would be left. The fault would be the program's, and a
`Conclusion` would say whether the job fails, retries or continues. An error that no machine causes, such as a KeyError,
needs only the first experiment.

`choose_response` makes the decisions of steps 1 to 3 from the fault's history alone, in the same way for tasks and
scripts. The caller keeps that history and gives the verdict. See docs/design/0075-escalation.md.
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
MAX_DAMAGE_RESTARTS = 3
"""Damage that appears at another step each time is repaired this often in a row before it counts as the program's."""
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
"""The program can continue with these symptoms, as it would under torchrun."""
_VARYING_STEP_CLASSES = frozenset({FailureClass.OOM, FailureClass.NON_FINITE, FailureClass.DIVERGENCE})
"""Which allocation fails, and after which step the state is checked, differs between attempts."""
PROGRAM_SYMPTOMS = frozenset({Symptom.EXCEPTION, Symptom.BUG})
"""The errors that the same steps would raise again."""
_MACHINE_CLASSES = frozenset({FailureClass.DEVICE, FailureClass.HARDWARE})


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
    same = [each for each in history if each.signature == current.signature]
    if (response := _respond_to_known_cause(history, same, current, move)) is not None:
        return response

    related = [each for each in history if _is_related(each, current)]
    # New ranks would block on a hung mount or a cut link just as the old ones did, so these skip the restart. A long
    # pause has had its restart before its line was tolerated, even if a few steps have ended that history since.
    skips_restart = current.symptom in (Symptom.HUNG_MOUNT, Symptom.CUT_LINK, Symptom.LONG_PAUSE)
    if not related and not (skips_restart and current.suspects):
        # Bad memory can crash a rank every few hours, although each restart seems to help.
        is_node_unreliable = suspicions >= MAX_SUSPICIONS
        if is_node_unreliable and can_leave_node:
            return move
        return RESTART

    if current.is_ambiguous and not current.suspects:
        experiment = _try_all_pods(related)
    elif current.is_ambiguous:
        experiment = _try_next_candidate(related, current, can_leave_node=can_leave_node)
    else:
        experiment = _try_next_stage(related, same, current, can_leave_node=can_leave_node)
    return experiment or _conclude(history, same, current)


def _respond_to_known_cause(
    history: Sequence[Occurrence], same: Sequence[Occurrence], current: Occurrence, move: Experiment
) -> Experiment | Conclusion | None:
    """Return the response to a symptom that needs no further stages to be located, or None for any other."""
    # An ECC error names its device, so a restart on that device would show nothing new.
    if current.symptom is Symptom.HARDWARE:
        if has_exhausted_moves(history):
            return Conclusion.RETRY
        return move

    # A restart does not speed up a throttled node. A rank that is still slow after one move has more work to do.
    if current.symptom is Symptom.SLOWNESS:
        if history:
            return Conclusion.TOLERATE
        return move

    # A second pause on the same line is the program's own wait. Its step may differ, as with a timed evaluation.
    if current.symptom is Symptom.PAUSE and same:
        return Conclusion.TOLERATE

    # No pod or node makes ranks call different collectives. A race between them may not recur.
    if current.symptom is Symptom.MISMATCH:
        if same:
            return Conclusion.FAIL
        return RESTART

    # After a fault of a mount or a device, a set-up may fail on an empty list of files or GPUs, which looks like a bug.
    follows_bad_pod = any(each.may_be_mount or each.failure_class in _MACHINE_CLASSES for each in history)
    if current.symptom is Symptom.BUG and not follows_bad_pod:
        if same and same[-1] is history[-1] and (same[-1].step or 0) == (current.step or 0):
            return Conclusion.FAIL
        return RESTART
    return None


def has_exhausted_moves(history: Iterable[Occurrence]) -> bool:
    """Return whether hardware errors have followed the job too often for another move to help."""
    return sum(each.symptom is Symptom.HARDWARE for each in history) >= MAX_HARDWARE_MOVES


def _is_unlocated(occurrence: Occurrence) -> bool:
    """Return whether the ranks have lost each other, and any pod of a larger group may be the cause."""
    return occurrence.failure_class in LINK_CLASSES and occurrence.is_ambiguous and not occurrence.suspects


def _is_related(earlier: Occurrence, current: Occurrence) -> bool:
    """Return whether the response to an earlier occurrence also counts as an experiment on the current one."""
    if earlier.signature == current.signature:
        return True
    if _is_unlocated(current):
        return earlier.is_ambiguous and earlier.failure_class in LINK_CLASSES
    # One bad device can crash a rank in one attempt, and raise an error in the next.
    shares_place = bool(_get_places(earlier.suspects) & _get_places(current.suspects))
    if not current.is_ambiguous:
        return shares_place
    # After a rank's own error, a lost connection may only be the first sign that this error has returned.
    may_be_same_link = earlier.is_ambiguous or earlier.failure_class in LINK_CLASSES
    return shares_place and may_be_same_link


def _try_next_stage(
    related: Sequence[Occurrence], same: Sequence[Occurrence], current: Occurrence, *, can_leave_node: bool
) -> Experiment | None:
    """Replace the pods in which the fault is known to begin, and then leave their node.

    Args:
        related: The earlier occurrences whose responses count as experiments on this fault.
        same: The earlier occurrences with the signature of `current`.
        current: The new occurrence.
        can_leave_node: Whether the job may have other nodes to go to.

    Returns:
        None if no stage is left that could help.
    """
    if not current.suspects:  # A full volume, for example, is no pod's fault.
        return None
    origins = [suspect for each in (*same, current) if not each.is_ambiguous for suspect in each.suspects]
    places = _get_places(origins)
    is_pod_tested = all(_is_replaced(suspect, related) for suspect in current.suspects)
    may_be_untested_mount = current.may_be_mount and not is_pod_tested

    # The same fault on two nodes clears both of them. The exception is the restart of a storage driver, with which
    # the mounts of all existing pods die together.
    if len(places) > 1:
        if may_be_untested_mount:
            return Experiment(Response.REPLACE_PODS)
        return None

    # The workers of one node may fail in turn. If a new pod has not helped one of them, it will not help the others.
    has_new_pod_on_node = any(_get_places(each.targets) & places for each in same)
    if not is_pod_tested and not has_new_pod_on_node:
        latest_by_worker = {suspect.group_rank: suspect for suspect in origins}
        return Experiment(Response.REPLACE_PODS, tuple(latest_by_worker.values()))
    # That does not hold for a dead mount, because each pod has its own.
    if may_be_untested_mount:
        return Experiment(Response.REPLACE_PODS, current.suspects)

    # In a full cluster, the new pod can come back to the node that it was to leave.
    has_tried_to_leave = places <= _list_left_nodes(related)
    if can_leave_node and not has_tried_to_leave:
        return Experiment(Response.LEAVE_NODE, current.suspects)
    return None


def _try_all_pods(related: Sequence[Occurrence]) -> Experiment | None:
    """Restart once more, so that the preflight check can name a node, and then give every worker a new pod."""
    if len(related) == 1:
        return RESTART
    if any(each.response is Response.REPLACE_PODS and not each.targets for each in related):
        return None
    return Experiment(Response.REPLACE_PODS)


def _try_next_candidate(
    related: Sequence[Occurrence], current: Occurrence, *, can_leave_node: bool
) -> Experiment | None:
    """Replace one of several suspects, such as the two ends of a link, and then leave their nodes one at a time."""
    moves = [each for each in related if each.response is not Response.RESTART_RANKS]
    if len(moves) > len(current.suspects):  # There was one new pod, and then one move for each suspect.
        return None
    untested = [suspect for suspect in current.suspects if not _is_replaced(suspect, related)]

    # A new pod has a new network interface. Without other nodes, that is all that can be tried.
    if not moves or not can_leave_node:
        if untested:
            return Experiment(Response.REPLACE_PODS, (untested[0],))
        return None

    moved = {target.group_rank for each in moves if each.response is Response.LEAVE_NODE for target in each.targets}
    left = _list_left_nodes(related)
    # Suspects that still have their first pod go first, because their move tests both the pod and the node.
    for suspect in (*untested, *current.suspects):
        is_node_tested = suspect.group_rank in moved or suspect.place in left
        if not is_node_tested:
            return Experiment(Response.LEAVE_NODE, (suspect,))
    return None


def _conclude(
    history: Sequence[Occurrence], same: Sequence[Occurrence], current: Occurrence
) -> Conclusion | Experiment:
    """Decide what becomes of a fault that neither new pods nor other nodes can heal."""
    if current.symptom in _TOLERABLE:
        # The state was intact at the step of the last damage, so this may be a second flipped bit.
        is_new_damage = bool(same) and 0 < (same[-1].step or 0) <= current.verified_step < (current.step or 0)
        if same and not (is_new_damage and len(same) < MAX_DAMAGE_RESTARTS):
            return Conclusion.TOLERATE
        return RESTART  # The experiments were made for another fault, so this one has not had its restart.

    # Only a bug that is certain to return fails the job: the same exception, twice in a row, at the same step.
    is_consecutive = bool(same) and same[-1] is history[-1]
    if not is_consecutive:
        return Conclusion.RETRY
    previous = same[-1]
    is_deterministic = {previous.symptom, current.symptom} <= PROGRAM_SYMPTOMS
    is_same_step = previous.step == current.step or current.failure_class in _VARYING_STEP_CLASSES
    if is_deterministic and is_same_step:
        return Conclusion.FAIL
    return Conclusion.RETRY


def _is_replaced(suspect: Suspect, history: Iterable[Occurrence]) -> bool:
    """Return whether the worker has had a new pod, or the attempt to give it one, since the fault began."""
    for each in history:
        replaced_all = each.response is Response.REPLACE_PODS and not each.targets
        was_target = any(target.group_rank == suspect.group_rank for target in each.targets)
        # An eviction, for example, gives the worker a new pod without any experiment.
        had_other_pod = any(old.group_rank == suspect.group_rank and old.uid != suspect.uid for old in each.suspects)
        if replaced_all or was_target or had_other_pod:
            return True
    return False


def _list_left_nodes(history: Iterable[Occurrence]) -> set[str]:
    return _get_places(target for each in history if each.response is Response.LEAVE_NODE for target in each.targets)


def _get_places(suspects: Iterable[Suspect]) -> set[str]:
    return {suspect.place for suspect in suspects}
