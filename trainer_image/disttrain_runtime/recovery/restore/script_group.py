"""Starts fetching a snapshot as soon as a script has created its process group.

`install` routes the script's `init_process_group` through the runtime's rendezvous, with the script's own backend and
timeout.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist

from disttrain_contract import env
from disttrain_runtime.config import RankInfo
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.linked_group import link_ranks
from disttrain_runtime.distributed.rendezvous import join_default_group
from disttrain_runtime.distributed.reverse_lookups import disable_reverse_lookups
from disttrain_runtime.rank.connection import connect
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.snapshots.pod import get_pod_memory
from disttrain_runtime.recovery.tracking.watchers import view_samples
from disttrain_runtime.serialization.digests import compute_checksums
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, replace_copies
from disttrain_runtime.system.versions import describe_old_torch
from disttrain_runtime.torch_compat.ddp import watch_initial_broadcasts

_BACKENDS = frozenset({"gloo", "nccl"})
_REPEATABLE_OPTIONS = frozenset({"backend", "timeout", "device_id"})


_is_installed = False
_has_group = False
_has_replaced_frozen = False

_INIT_GROUP = Patch("torch.distributed:init_process_group", feature=Feature.EARLY_FETCH, scope=Scope.PROCESS)


def has_replaced_frozen_weights() -> bool:
    """Return whether DDP has replaced frozen weights with rank zero's. The set-up may then draw them anew."""
    return _has_replaced_frozen


def has_watched_set_up() -> bool:
    """Return whether `install` preceded the process group, so that `has_replaced_frozen_weights` is reliable."""
    return _has_group


@contextmanager
def _watch_frozen_weights(module: torch.nn.Module) -> Iterator[None]:
    global _has_replaced_frozen
    samples = [[view_samples(parameter) for parameter in module.parameters() if not parameter.requires_grad]]
    before = compute_checksums(samples)
    yield
    _has_replaced_frozen |= compute_checksums(samples) != before


def install() -> None:
    """Take over the script's first call of `init_process_group` in a job. Only the first call acts."""
    global _is_installed
    if _is_installed or not dist.is_available() or describe_old_torch(torch.__version__, "") is not None:
        return
    _is_installed = True
    watch_initial_broadcasts(_watch_frozen_weights)
    unwrapped = inspect.unwrap(dist.init_process_group)

    def init_process_group(original: Handler, *args: Any, **kwargs: Any) -> None:
        global _has_group
        options = _find_repeatable_options(inspect.signature(original).bind(*args, **kwargs).arguments, os.environ)
        if options is not None and not _has_group and not dist.is_initialized():
            connection = connect()
            if connection is not None and connection.runtime.is_supervised:
                _has_group = True
                _create_group(connection.runtime, options)
                return
        original(*args, **kwargs)

    def is_imported_by_script(module: str, value: Any) -> bool:
        return not module.startswith("torch.") and inspect.unwrap(value) is unwrapped

    replace_copies(_INIT_GROUP.install(init_process_group), is_copy=is_imported_by_script)


def _find_repeatable_options(arguments: Mapping[str, Any], environment: Mapping[str, str]) -> dict[str, Any] | None:
    """Return the options for our rendezvous, or None unless the call asks for the group that the agent has assigned."""
    rank_info = RankInfo.from_env(environment)
    if rank_info.world_size == 1 or "TORCHELASTIC_USE_AGENT_STORE" in environment:
        return None
    if environment.get("MASTER_ADDR") != environment.get(env.ASSIGNED_ADDRESS, environment.get("MASTER_ADDR")):
        return None
    if any(
        part.rpartition(":")[2] not in _BACKENDS for part in (arguments.get("backend") or "gloo").lower().split(",")
    ):
        return None
    usual = {"init_method": (None, "env://"), "rank": (-1, rank_info.rank), "world_size": (-1, rank_info.world_size)}
    for name, value in arguments.items():
        if name not in _REPEATABLE_OPTIONS and value not in usual.get(name, (None,)):
            return None
    return {name: value for name, value in arguments.items() if name in _REPEATABLE_OPTIONS}


def _create_group(runtime: RankRuntime, options: Mapping[str, Any]) -> None:
    """Create the default group with these options of `init_process_group`. Collective."""

    def form(rank_info: RankInfo, is_cancelled: Callable[[], bool], on_joined: Callable[[], None]) -> Group:
        join_default_group(rank_info, is_cancelled, on_joined, **{"backend": None, "timeout": None, **options})
        return link_ranks(torch.device("cpu"))

    disable_reverse_lookups()
    get_pod_memory(runtime).start_fetch(runtime.form_group(form))
