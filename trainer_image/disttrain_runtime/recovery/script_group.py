"""Makes the process group that a script creates one that can be aborted, and starts fetching the state in memory.

`install` routes the script's `init_process_group` through the runtime's rendezvous, with the script's own backend and
timeout.

The survivors of a `TrainingContext` also create the group again in their process, and meet a replacement in that same
call. Until it reaches the training loop, the replacement makes the script's earlier collectives. Each rank records
those, and survivors repeat them with the recorded inputs as its partners. If a result differs from the recorded one,
the replacement has not become the same program, and all ranks restart.
"""

from __future__ import annotations

import copy
import functools
import inspect
import itertools
import os
import sys
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d
from torch.nn.parallel import distributed as ddp_module

from disttrain_contract import env
from disttrain_runtime.config import RankInfo
from disttrain_runtime.distributed.authentication import authenticate_peers
from disttrain_runtime.distributed.group import Group, SoloGroup, new_p2p_group
from disttrain_runtime.distributed.linked_group import link_ranks
from disttrain_runtime.distributed.rendezvous import join_default_group
from disttrain_runtime.distributed.reverse_lookups import disable_reverse_lookups
from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.rank.connection import connect
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.rank.spare import wait_for_promotion
from disttrain_runtime.recovery.pod_memory import get_pod_memory
from disttrain_runtime.system.versions import describe_old_torch
from disttrain_runtime.torch_compat.ddp import DDP_INITIAL_SYNC
from disttrain_runtime.torch_compat.groups import get_default_group, get_sequence_number, list_process_groups

RECORDED_COLLECTIVES = (
    "barrier", "broadcast", "all_reduce", "reduce", "all_gather", "all_gather_into_tensor", "all_gather_single",
    "broadcast_object_list", "all_gather_object", "gather_object",
)  # fmt: skip
MAX_RECORDED_BYTES = 64 * 1024 * 1024
_RECORD_BYTES = 4096
"""What a collective counts for besides its tensors, so that their number is limited too."""
_CONTEXT_MODULE = "disttrain_runtime.recovery.context"
_BACKENDS = frozenset({"gloo", "nccl"})
_REPEATABLE_OPTIONS = frozenset({"backend", "timeout", "device_id"})


@dataclass(frozen=True, slots=True)
class _Collective:
    """A call, with copies of its arguments from before and after it."""

    function: Callable[..., Any]
    before: dict[str, Any]
    after: dict[str, Any]


class CollectiveLog:
    """The collectives that a script makes on the default group between `start` and `stop`.

    Attributes:
        obstacle: Why the log cannot be replayed, or an empty string.
    """

    def __init__(self) -> None:
        self.obstacle = ""
        self._collectives: list[_Collective] = []
        self._patches: list[tuple[Any, str, Any, Any]] = []
        self._is_recording = False
        self._bytes = self._sequence_number = 0

    def start(self) -> None:
        """Start recording."""
        for module in (dist, distributed_c10d):
            for name in RECORDED_COLLECTIVES:
                if (function := getattr(module, name, None)) is not None:
                    self._patches.append((module, name, function, self._wrap(function)))
                    setattr(module, name, self._patches[-1][-1])
        for name in DDP_INITIAL_SYNC:
            function = getattr(ddp_module, name)
            self._patches.append((ddp_module, name, function, self._wrap_initial_sync(function)))
            setattr(ddp_module, name, self._patches[-1][-1])
        self._sequence_number = _count_collectives()
        self._is_recording = True

    def stop(self) -> None:
        """Stop recording."""
        if self._is_recording and dist.is_initialized() and _count_collectives() != self._sequence_number:
            self._give_up("the script communicates before training in a way that cannot be repeated")
        self._is_recording = False
        while self._patches:
            module, name, function, wrapper = self._patches.pop()
            if getattr(module, name) is wrapper:
                setattr(module, name, function)

    def replay(self) -> None:
        """Repeat the collectives in the current default group. Collective.

        Raises:
            RecoveryError: A result differs from the recorded one.
        """
        for collective in self._collectives:
            arguments = copy.deepcopy(collective.before)
            collective.function(**arguments)
            if not _is_equal(arguments, collective.after):
                raise RecoveryError(
                    f"the script calls {collective.function.__name__}() before training, and the replacement "
                    "contributed a different value than the rank that it replaces"
                )

    def _wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def record(*args: Any, **kwargs: Any) -> Any:
            if not self._is_recording or not dist.is_initialized():
                return function(*args, **kwargs)
            try:
                arguments = _bind(function, args, kwargs)
            except TypeError:
                return function(*args, **kwargs)  # torch reports the mistake.
            group = arguments.pop("group", None)
            is_repeatable = group in (None, dist.group.WORLD) and not arguments.get("async_op")
            if not is_repeatable or _count_collectives() != self._sequence_number:
                self._give_up("the script communicates before training in a way that cannot be repeated")
            before = self._copy(arguments)
            self._is_recording = False  # An object collective consists of other collectives.
            try:
                result = function(*args, **kwargs)
            finally:
                self._is_recording = not self.obstacle
            after = self._copy(arguments)
            if self._is_recording:
                self._collectives.append(_Collective(function, before, after))
                self._sequence_number = _count_collectives()
            return result

        return record

    def _wrap_initial_sync(self, function: Callable[..., None]) -> Callable[..., None]:
        def skip_or_run(*args: Any, **kwargs: Any) -> None:
            if os.environ.get(env.JOINS_SURVIVORS) == "1":
                return
            is_complete = _count_collectives() == self._sequence_number
            function(*args, **kwargs)
            if is_complete:
                self._sequence_number = _count_collectives()

        return skip_or_run

    def _copy(self, arguments: dict[str, Any]) -> dict[str, Any]:
        self._bytes += _RECORD_BYTES + _count_bytes(list(arguments.values()))
        if self._bytes > MAX_RECORDED_BYTES:
            self._give_up("the script exchanges more data before training than can be kept for a replacement")
        try:
            return copy.deepcopy(arguments) if self._is_recording else {}
        except Exception:
            self._give_up("the script exchanges objects before training that cannot be copied")
            return {}

    def _give_up(self, obstacle: str) -> None:
        self.obstacle = self.obstacle or obstacle
        self._is_recording = False
        self._collectives.clear()
        self.stop()


class ScriptGroup:
    """The default process group of a script, as created with the given options of `init_process_group`."""

    def __init__(self, runtime: RankRuntime, options: Mapping[str, Any]) -> None:
        self._runtime = runtime
        self._options = {"backend": None, "timeout": None, **options}
        self._rank_info = runtime.config.rank_info
        self._log = CollectiveLog()
        self._world: Callable[[], object] = lambda: None
        self._num_groups = 0

    def create(self) -> None:
        """Create the first group, and record its collectives if a `TrainingContext` may need them. Collective."""
        disable_reverse_lookups()
        self._connect()
        if _CONTEXT_MODULE in sys.modules:
            self._log.start()
        else:
            self._log.obstacle = "the script's process group was created before TrainingContext was imported"

    def stop_recording(self) -> None:
        """Mark the point at which a replacement has caught up with the survivors."""
        self._log.stop()

    def find_obstacle(self) -> str:
        """Return why the group cannot be created again, or an empty string."""
        if not dist.is_initialized() or self._world() is not dist.group.WORLD:
            return "the script has replaced its first process group"
        if _count_groups() != self._num_groups:
            return "the script has created further process groups"
        return self._log.obstacle

    def recreate(self) -> None:
        """Create the group of the runtime's current incarnation, and repeat the recorded collectives. Collective.

        Raises:
            RecoveryError: This process has a new rank, or a collective gave another result.
        """
        old = self._rank_info
        new = self._runtime.config.rank_info
        if (old.rank, old.world_size) != (new.rank, new.world_size):
            raise RecoveryError(
                f"the script was started as rank {old.rank} of {old.world_size}, and cannot continue as rank "
                f"{new.rank} of {new.world_size}"
            )
        self._connect()
        self._log.replay()

    def _connect(self) -> None:
        get_pod_memory(self._runtime).start_fetch(self._runtime.form_group(self._form))
        self._world = weakref.ref(dist.group.WORLD)
        self._num_groups = _count_groups()

    def _form(self, rank_info: RankInfo, is_cancelled: Callable[[], bool]) -> Group:
        join_default_group(rank_info, is_cancelled, **self._options)
        if _CONTEXT_MODULE in sys.modules:
            attach_group(torch.device("cpu"))
        return link_ranks(torch.device("cpu"))


_script_group: ScriptGroup | None = None
_is_installed = False
_cpu_groups: weakref.WeakKeyDictionary[dist.ProcessGroup, weakref.ref[dist.ProcessGroup]] = weakref.WeakKeyDictionary()
"""For each default group without a CPU backend, the gloo group that carries the runtime's own messages."""


def get_script_group() -> ScriptGroup | None:
    """Return the script's group, if it was created through `install`."""
    return _script_group


def attach_group(device: torch.device) -> Group:
    """Return the handle of a `TrainingContext` on the current default group, whoever created it. Collective.

    Args:
        device: The device on which this rank trains.

    Raises:
        UnknownPeerError: A peer does not have the job's secret.
    """
    if not dist.is_initialized():
        return SoloGroup(0, 1, device)
    world = dist.group.WORLD
    cpu_group = None
    assert world is not None
    if "cpu:gloo" not in dist.get_backend_config():
        if world not in _cpu_groups:
            _cpu_groups[world] = weakref.ref(new_p2p_group())
        cpu_group = _cpu_groups[world]()
    authenticate_peers(cpu_group)
    local_world_size = RankInfo.from_env(os.environ).local_world_size
    return Group(dist.get_rank(), dist.get_world_size(), device, local_world_size, cpu_group, cpu_group)


def install() -> None:
    """Take over the script's first call of `init_process_group` in a job. Only the first call acts."""
    global _is_installed
    if _is_installed or not dist.is_available() or describe_old_torch(torch.__version__, "") is not None:
        return
    _is_installed = True
    original = dist.init_process_group

    @functools.wraps(original)
    def init_process_group(*args: Any, **kwargs: Any) -> None:
        global _script_group
        options = _find_repeatable_options(_bind(original, args, kwargs), os.environ)
        if options is not None and _script_group is None and not dist.is_initialized():
            wait_for_promotion()
            connection = connect()
            if connection is not None and connection.runtime.can_reconfigure:
                _script_group = ScriptGroup(connection.runtime, options)
                _script_group.create()
                return
        original(*args, **kwargs)

    dist.init_process_group = init_process_group
    for name, module in list(sys.modules.items()):  # The script may have imported the function by its name.
        namespace = vars(module) if type(module) is type(sys) and not name.startswith("torch.") else {}
        if (imported := namespace.get("init_process_group")) and inspect.unwrap(imported) is inspect.unwrap(original):
            namespace["init_process_group"] = init_process_group


def _find_repeatable_options(arguments: Mapping[str, Any], environment: Mapping[str, str]) -> dict[str, Any] | None:
    """Return the options for later groups, or None unless the call asks for the group that the agent has assigned."""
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


def _bind(function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    return dict(_get_signature(function).bind(*args, **kwargs).arguments)


_unknown_counts = itertools.count(-1, -1)
_get_signature = functools.cache(inspect.signature)


def _count_collectives() -> int:
    """Return the default group's count of collectives, which includes those that C++ code makes."""
    try:
        return get_sequence_number(get_default_group())
    except RuntimeError:  # The backend does not count. No two results are equal, so nothing is taken as repeatable.
        return next(_unknown_counts)


def _count_groups() -> int:
    """Return a number that grows with each new group, also on a rank that is not a member of it."""
    return len(list_process_groups()) + dist.get_pg_count()


def _count_bytes(value: Any) -> int:
    if isinstance(value, Tensor):
        return value.untyped_storage().nbytes() if value.layout == torch.strided else 0
    return sum(map(_count_bytes, value)) if isinstance(value, list | tuple) else 0


def _is_equal(a: Any, b: Any) -> bool:
    if isinstance(a, Tensor) and isinstance(b, Tensor):
        return a.shape == b.shape and bool(((a == b) | ((a != a) & (b != b))).all())
    if isinstance(a, Mapping) and isinstance(b, Mapping):
        return a.keys() == b.keys() and all(_is_equal(item, b[key]) for key, item in a.items())
    if isinstance(a, list | tuple) and isinstance(b, list | tuple):
        return len(a) == len(b) and all(map(_is_equal, a, b))
    equal = a == b
    return bool(equal.all() if hasattr(equal, "all") else equal)  # NumPy compares element by element.
