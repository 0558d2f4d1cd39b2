"""Tells the agent which process group this process joins, and whether it takes optimizer steps without one.

Every process of the command does this, whether or not it is a rank, because a script may start its own processes. The
agent draws the conclusions; see `agent.command.group_check`.
"""

from __future__ import annotations

import inspect
import ipaddress
import os
import socket
import sys
import time
from collections.abc import Mapping
from types import ModuleType
from typing import Any
from urllib.parse import parse_qsl, urlparse

from disttrain_contract import env
from disttrain_runtime.instrumentation.launch import SOCKET_VARIABLE
from disttrain_runtime.instrumentation.launch.protocol import CONFIRM_SECONDS, GroupEvent, GroupEventKind, send_to_agent
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, replace_copies

_TRAINER_VARIABLE = "DISTTRAIN_TRAINING_PID"
"""Set by a process that has joined a group or taken a step, so that its descendants know that they are helpers."""
_SOCKET = os.environ.get(SOCKET_VARIABLE)
_RESOLVE_SECONDS = 10
"""How long a host name is tried. The DNS record of a new pod can take some seconds to appear."""

_has_joined = False
"""Whether the process has been in a group of several ranks. Its later groups are its own concern, or a recovery's."""

_INIT_GROUP = Patch("torch.distributed:init_process_group", feature=Feature.GROUP_CHECK, scope=Scope.PROCESS)
_IMPORTERS = ("torch.distributed.distributed_c10d", "torch.distributed.device_mesh")
"""The modules that hold the function under their own name. A forked rank has imported them already."""


def is_helper() -> bool:
    """Return whether this process descends from one that had already joined a group or taken a step."""
    return os.environ.get(_TRAINER_VARIABLE, str(os.getpid())) != str(os.getpid())


def watch_groups(dist: ModuleType) -> None:
    """Wrap `init_process_group`, so that a group is reported before the process starts to wait for it."""
    if not dist.is_available():
        return

    def init_process_group(original: Handler, *args: Any, **kwargs: Any) -> Any:
        if _has_joined or dist.is_initialized():
            return original(*args, **kwargs)
        _report_joining(original, args, kwargs)
        _disable_reverse_lookups()
        try:
            result = original(*args, **kwargs)
        except BaseException:
            _send(GroupEventKind.GAVE_UP)
            raise
        _report_joined(dist)
        _start_sampling()
        return result

    replacement = _INIT_GROUP.install(init_process_group, owner=dist)
    replace_copies(replacement, is_copy=lambda module, value: module in _IMPORTERS and value is replacement.original)


def watch_steps(_torch: ModuleType) -> None:
    """Report the first optimizer step, and one more after `CONFIRM_SECONDS`."""
    # This module also loads while torch is still being imported.
    from disttrain_runtime.torch_compat.updates import AfterUpdate, add_update_listener

    first_step_at: float | None = None
    is_done = False

    def after_step(_optimizer: object) -> None:
        nonlocal first_step_at, is_done
        if is_done:
            return
        if first_step_at is None:
            first_step_at = time.monotonic()
            _report_step(GroupEventKind.STEPPED)
            os.environ.setdefault(_TRAINER_VARIABLE, str(os.getpid()))  # Other features need it if this one is off.
        elif time.monotonic() - first_step_at >= CONFIRM_SECONDS:
            is_done = True
            _report_step(GroupEventKind.STILL_STEPPING)

    add_update_listener(AfterUpdate.GROUP_CHECK, after_step)


@guarded(Feature.QUIET_LOOKUPS)
def _disable_reverse_lookups() -> None:
    """Keep torch from warning that it cannot find the host name of a pod, whose DNS record may not exist yet."""
    from disttrain_runtime.distributed.reverse_lookups import disable_reverse_lookups

    disable_reverse_lookups()


@guarded(Feature.GROUP_CHECK)
def _report_joining(function: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
    try:
        given = inspect.signature(function).bind(*args, **kwargs).arguments
        url = urlparse(given.get("init_method") or "env://")
        query = dict(parse_qsl(url.query))
        size, rank = (
            int(value if (value := given.get(name)) not in (None, -1) else query.get(name) or os.environ[name.upper()])
            for name in ("world_size", "rank")
        )
    except (TypeError, ValueError, KeyError):
        return  # torch reports the mistake, or the backend finds the size by itself.
    host = os.environ.get("MASTER_ADDR", "") if url.scheme == "env" else url.hostname if url.scheme == "tcp" else ""
    is_unreachable = host and given.get("store") is None and size > 1 and not _is_reachable(host, os.environ)
    _send(GroupEventKind.JOINING, size, rank, str(host) if is_unreachable else "")


@guarded(Feature.GROUP_CHECK)
def _report_joined(dist: ModuleType) -> None:
    global _has_joined
    _has_joined = dist.get_world_size() > 1
    _send(GroupEventKind.JOINED, dist.get_world_size(), dist.get_rank())
    os.environ.setdefault(_TRAINER_VARIABLE, str(os.getpid()))


@guarded(Feature.STACK_SAMPLING)
def _start_sampling() -> None:
    """Let the agent see whether this rank waits for the others, which it can from now on."""
    from disttrain_runtime.instrumentation.activity import start_sampler
    from disttrain_runtime.rank.connection import connect, find_inherited_socket

    # Of the processes that a script starts itself, only one could be seen, and it would stand for all of them.
    if _has_joined and find_inherited_socket(os.environ) is not None and (connection := connect()) is not None:
        start_sampler(connection.heartbeat)


@guarded(Feature.GROUP_CHECK)
def _report_step(kind: GroupEventKind) -> None:
    dist = sys.modules["torch"].distributed
    _send(kind, *((dist.get_world_size(), dist.get_rank()) if dist.is_available() and dist.is_initialized() else ()))


@guarded(Feature.GROUP_CHECK)
def _send(kind: GroupEventKind, size: int = 0, rank: int = 0, unreachable_address: str = "") -> None:
    multiprocessing = sys.modules.get("multiprocessing")
    event = GroupEvent(
        kind=kind,
        pid=os.getpid(),
        session=os.getsid(0),
        size=size,
        rank=rank,
        unreachable_address=unreachable_address,
        is_spawned=multiprocessing is not None and multiprocessing.parent_process() is not None,
        is_helper=is_helper(),
    )
    send_to_agent(event, _SOCKET).close()


def _is_reachable(host: str, environment: Mapping[str, str]) -> bool:
    """Return whether all workers can meet at `host`: it exists, and is not a loopback address unless they share one."""
    assigned = environment.get(env.ASSIGNED_ADDRESS, host)
    if host == assigned:
        return True
    for _ in range(_RESOLVE_SECONDS):
        try:
            return not _is_local(host) or _is_local(assigned) or environment.get("DISTTRAIN_WORKERS") == "1"
        except OSError:
            time.sleep(1)
    return False


def _is_local(host: str) -> bool:
    address = ipaddress.ip_address(socket.getaddrinfo(host, None)[0][4][0])
    return address.is_loopback or address.is_unspecified
