"""Raw worker pods → what the planner sees. Total, as `observe`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from disttrain_contract import labels, messages, names
from disttrain_contract.messages import Report
from disttrain_operator.core.model import ContainerExit, Pod
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import parse_time

Raw = Mapping[str, Any]

TAKES_ITS_COURSE = frozenset({"ContainerCreating", "PodInitializing"})
"""Waiting reasons of every healthy start."""
NO_INDEX = -1
_DIGEST = re.compile(r"sha\d+:[0-9a-f]{32,128}$")
MAX_MESSAGE = 1000
UNREACHABLE = frozenset({"NodeLost"})
DISRUPTIONS = frozenset({"Evicted", "Preempting", "Preempted", "NodeLost", "Shutdown", "NodeShutdown", "Terminated"})
"""`status.reason` of a pod that the cluster took down, not its program."""
_AGENT_LINE = re.compile(r"^\[(?:agent|spare|rank \d+)\] .*", re.MULTILINE)


def pod(found: Raw) -> Pod:
    """A worker pod. Whether it is foreign also depends on the job: see `Cache`."""
    meta, state = raw.obj(found, "metadata"), raw.obj(found, "status")
    marks = raw.obj(meta, "labels")
    index = _number(marks.get(labels.WORKER_INDEX))
    name = raw.text(meta, "name") or ""
    ended = _exit(state)
    return Pod(
        name=name,
        uid=raw.text(meta, "uid") or "",
        index=index if index is not None else NO_INDEX,
        incarnation=_number(marks.get(labels.INCARNATION)) or 0,
        ip=raw.text(state, "podIP"),
        node=raw.text(raw.obj(found, "spec"), "nodeName"),
        deleting="deletionTimestamp" in meta,
        finalized=bool(meta.get("finalizers")),
        grace_seconds=raw.integer(meta, "deletionGracePeriodSeconds") or 0,
        exit=ended,
        lingers=ended is not None and state.get("phase") == "Running",
        lost=_lost(name, state),
        disrupted=_disrupted(name, state),
        node_at_fault="deletionTimestamp" not in meta and (_does_not_answer(state) or _was_refused(state)),
        placed=parse_time(_condition(state, "PodScheduled").get("lastTransitionTime")),
        waiting=_waiting(state) if ended is None else None,
        running_seconds=0.0 if "running" in raw.obj(_container(state), "state") else None,
        image_digest=_read_image_digest(_container(state)),
        foreign=index is None or name != names.pod_name(raw.text(marks, labels.JOB) or "", index),
    )


def _number(value: object) -> int | None:
    return int(value) if isinstance(value, str) and value.isascii() and value.isdecimal() and len(value) < 10 else None


def _container(state: Raw) -> Raw:
    return next((c for c in raw.objects(state, "containerStatuses") if c.get("name") == names.CONTAINER), {})


def _read_image_digest(container: Raw) -> str | None:
    """Container runtimes put a scheme or a repository before the digest in `imageID`."""
    if found := _DIGEST.search(raw.text(container, "imageID") or ""):
        return found[0]
    return None if "waiting" in raw.obj(container, "state") else ""


def _inits(state: Raw) -> Iterator[tuple[str, Raw]]:
    """Name and state of each init container. A job asks for none; webhooks of a cluster put theirs in."""
    for container in raw.objects(state, "initContainerStatuses"):
        yield raw.text(container, "name") or "?", raw.obj(container, "state")


def _exit(state: Raw) -> ContainerExit | None:
    """From the container, which never restarts; else from the init container that kept it from starting; else from the phase."""
    if _overran(state):
        return ContainerExit(
            exit_code=1, reason="Evicted", message=(raw.text(state, "message") or "")[:MAX_MESSAGE], overran=True
        )
    ended = raw.obj(raw.obj(_container(state), "state"), "terminated")
    if ended:
        message = raw.text(ended, "message") or ""
        report = _last_words(message)
        code = raw.integer(ended, "exitCode")
        return ContainerExit(
            exit_code=code if code is not None else 1,
            reason=raw.text(ended, "reason") or "",
            message="" if report is not None else _drop_agent_output(message)[-MAX_MESSAGE:],
            report=report,
        )
    if state.get("phase") == "Succeeded":
        return ContainerExit(exit_code=0, reason="Completed")
    if (failed := _failed_init(state)) is not None:
        return failed
    if state.get("phase") == "Failed":
        return ContainerExit(
            exit_code=1, reason=raw.text(state, "reason") or "", message=raw.text(state, "message") or ""
        )
    return None


def _failed_init(state: Raw) -> ContainerExit | None:
    """Only of a pod that has failed: one that runs beside the trainer (a sidecar) is started again by the kubelet. A pod with a
    reason of its own was ended by that, and its init container with it."""
    if state.get("phase") != "Failed" or raw.text(state, "reason") or "running" in raw.obj(_container(state), "state"):
        return None
    ended = ((name, raw.obj(found, "terminated")) for name, found in _inits(state))
    failed = [(name, how) for name, how in ended if raw.integer(how, "exitCode")]
    if not failed:
        return None
    name, how = min(failed, key=lambda f: raw.text(f[1], "finishedAt") or "")  # it takes those that run beside it along
    message = (raw.text(how, "message") or "")[-MAX_MESSAGE:]
    return ContainerExit(
        exit_code=raw.integer(how, "exitCode") or 1, reason=raw.text(how, "reason") or "", message=message, init=name
    )


def _drop_agent_output(message: str) -> str:
    """Keep only what follows the last line that the agent wrote.

    Without a termination message the kubelet reports the end of the log. For a container that was killed, that is
    ordinary training output, which does not explain the failure.
    """
    return _AGENT_LINE.split(message)[-1].strip("\n")


def _last_words(message: str) -> Report | None:
    """The agent's termination message; a plain text is somebody else's."""
    try:
        return messages.decode_report(message) if message.startswith("{") else None
    except ValueError:
        return None


def _lost(name: str, state: Raw) -> str | None:
    """Ended by the cluster, or on a node that is gone. A pod that is still on its way out has time to save: not yet lost."""
    reason, phase = raw.text(state, "reason") or "", state.get("phase")
    if _does_not_answer(state):
        return f"pod {name}: its node does not answer ({reason or 'Unknown'})"
    if phase != "Failed" or _overran(state):
        return None
    disruption = _condition(state, "DisruptionTarget")
    why = raw.text(disruption, "message") or raw.text(state, "message") or ""
    if disruption or reason in DISRUPTIONS:
        return _sentence(name, raw.text(disruption, "reason") or reason, why)
    return _sentence(name, reason or "NodeRefused", why) if _was_refused(state) else None


def _disrupted(name: str, state: Raw) -> str | None:
    found = _condition(state, "DisruptionTarget")
    return _sentence(name, raw.text(found, "reason") or "", raw.text(found, "message") or "") if found else None


def _was_refused(state: Raw) -> bool:
    """The kubelet turned it away before it ran: a device plugin is broken, or there is less room than the scheduler believes."""
    taken_down = _condition(state, "DisruptionTarget") or raw.text(state, "reason") in DISRUPTIONS
    ran = raw.obj(raw.obj(_container(state), "state"), "terminated") or _failed_init(state) is not None
    return state.get("phase") == "Failed" and not taken_down and not ran


def _overran(state: Raw) -> bool:
    """Evicted because it used more disk than it may. When the node lacks room the kubelet calls it a disruption."""
    evicted = raw.text(state, "reason") == "Evicted" and not _condition(state, "DisruptionTarget")
    return evicted and "exceed" in (raw.text(state, "message") or "")


def _does_not_answer(state: Raw) -> bool:
    return state.get("phase") == "Unknown" or raw.text(state, "reason") in UNREACHABLE


def _sentence(name: str, reason: str, why: str) -> str:
    return f"pod {name} was taken down by the cluster: {reason}{': ' + why[:MAX_MESSAGE] if why else ''}"


def _condition(state: Raw, kind: str) -> Raw:
    """The condition of that type when it is True."""
    return next(
        (c for c in raw.objects(state, "conditions") if c.get("type") == kind and c.get("status") == "True"), {}
    )


def _waiting(state: Raw) -> tuple[str, str] | None:
    """Why the container cannot start, or an init container before it, in the words of scheduler or kubelet."""
    own = raw.obj(_container(state), "state")
    before = [] if "running" in own else [(f"init container {name}: ", found) for name, found in _inits(state)]
    for who, found in [("", own), *before]:
        stuck = raw.obj(found, "waiting")
        reason = raw.text(stuck, "reason")
        if reason is not None and reason not in TAKES_ITS_COURSE:
            return reason, (who + (raw.text(stuck, "message") or (reason if who else "")))[:MAX_MESSAGE]
    for condition in raw.objects(state, "conditions"):
        if condition.get("type") == "PodScheduled" and condition.get("status") == "False":
            message = raw.text(condition, "message") or ""
            return raw.text(condition, "reason") or "Unschedulable", message[:MAX_MESSAGE]
    return None
