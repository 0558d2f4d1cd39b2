"""Keeps the commands of all pods at the same launcher, and notices a process group that can never form.

A command may call several launchers, such as torchrun, in turn. Its agent reports how many it has completed.
"""

from __future__ import annotations

from collections.abc import Iterator

from disttrain_contract.agent_protocol import Assignment, LaunchState
from disttrain_contract.state_source import StateSource
from disttrain_operator.core.actions import Assign
from disttrain_operator.core.model import ObservedJob, Pod
from disttrain_operator.core.workers import group


def count_completed_launches(observed: ObservedJob) -> int:
    """Return how many launchers precede the one whose ranks form the next group.

    New pods skip ahead to the launcher whose snapshot is expected. Otherwise all commands start again from the
    beginning, unless they are all inside the same launcher.
    """
    if (revision := observed.job.status.revision) is not None and revision.is_pending:
        return 0  # An updated command may have other launchers.
    states = [_get_state(pod) for pod in group.member_pods(observed).values()]
    counts = {state.completed if state.is_active else 0 for state in states}
    if observed.job.status.state_source is StateSource.MEMORY:
        return max(counts, default=0)
    return counts.pop() if len(counts) == 1 and not any(state.must_rerun for state in states) else 0


def release_launchers(observed: ObservedJob) -> Iterator[Assign]:
    """Let launchers return once their ranks have finished in all pods, so that the next command finds their output."""
    job = observed.job
    members = group.member_pods(observed)
    incarnation = job.status.incarnation
    running = {rank: pod for rank, pod in members.items() if not group.is_finished(pod, incarnation)}
    if not all(group.is_active(pod, incarnation) for pod in running.values()):
        return
    finished = min((_get_state(pod).completed for pod in running.values()), default=0)
    for group_rank, pod in running.items():
        state = _get_state(pod)
        if state.is_waiting and state.completed <= finished and group.is_ready(pod):
            release = Assignment(
                job_uid=job.uid, incarnation=incarnation, group_rank=group_rank, finished_launches=finished
            )
            yield Assign(pod.uid, release)


def describe_incomplete_group(observed: ObservedJob) -> str | None:
    """Return a message if a rank waits for the group while another has ended without joining it."""
    status = observed.job.status
    members = group.member_pods(observed).values()
    current = [pod for pod in members if pod.report is not None and pod.report.incarnation == status.incarnation]
    waiting = next((p for p in current if _get_state(p).is_joining and group.is_active(p, status.incarnation)), None)
    if waiting is None:
        return None
    absent = next((pod for pod in current if _is_absent(_get_state(pod), _get_state(waiting).completed)), None)
    if absent is None:
        return None
    return (
        f"the workers never met in one process group: a rank in {waiting.name} waits in init_process_group, "
        f"but a rank in {absent.name} has ended without calling it. Every rank must run the training script"
    )


def _get_state(pod: Pod) -> LaunchState:
    return pod.report.launch if pod.report is not None and pod.report.launch is not None else LaunchState()


def _is_absent(state: LaunchState, completed: int) -> bool:
    """Return whether a rank has ended without joining the group of the launcher that follows `completed` others."""
    return state.has_absent_rank and state.completed - state.is_waiting == completed
