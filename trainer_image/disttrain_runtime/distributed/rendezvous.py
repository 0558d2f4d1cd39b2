"""Forms the process group: all ranks check in at rank zero's store, and only then connect to each other.

torch's own rendezvous blocks in native code, where a rank notices neither a newer incarnation nor SIGTERM. Here every
long wait is a polling loop that can be cancelled. `process_group` makes connecting cancellable too.
"""

from __future__ import annotations

import encodings.idna  # noqa: F401 - otherwise the first address lookup imports it while the group waits
import math
import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.constants import default_pg_timeout

from disttrain_contract.env import HEARTBEAT_FILE
from disttrain_runtime.config import RankInfo
from disttrain_runtime.distributed.authentication import authenticate_peers
from disttrain_runtime.distributed.group import Group, leave_group
from disttrain_runtime.distributed.process_group import init_default_group
from disttrain_runtime.errors import NoGpuError, PeerGoneError
from disttrain_runtime.system.devices import count_visible_gpus
from disttrain_runtime.system.gpu_errors import CPU_BUILD, explain_cuda_start
from disttrain_runtime.torch_compat.c10d import HashStore, PrefixStore, Store, TCPStore
from disttrain_runtime.torch_compat.groups import ATTACH_RECORDER

TIMEOUT = default_pg_timeout
"""The limit for every collective, send and receive: 30 minutes, which torch also gives to subgroups and device meshes.
A dead peer is detected at once by its closed connection, and a hung one by the agent."""
SUPERVISED_TIMEOUT = timedelta(days=1)
"""Replaces it for the default group under an agent, which lets ranks wait for as long as another one saves."""
CONNECT = timedelta(seconds=10)
"""The limit for gloo to connect once all ranks have checked in. A rank that dies then is not always noticed."""
_RANKS_PER_CONNECT = 16
"""gloo connects to one peer after another, so a larger group gets `CONNECT` once for every this many ranks."""
_PROBE_TIMEOUT = timedelta(seconds=1)
"""The limit for one connection attempt. An unreachable node never answers, and the attempt cannot be cancelled."""
_POLL_SECONDS = 0.002
"""The polling interval, which is also how long the rendezvous takes once all ranks are there."""


def select_device(rank_info: RankInfo) -> torch.device:
    """Return this rank's GPU, or the CPU if the pod has no GPUs.

    Raises:
        NoGpuError: The pod has GPUs that torch cannot use. Falling back to the CPU could take weeks.
    """
    check_gpus()
    return _get_default_device(rank_info)


def check_gpus() -> None:
    """Raise NoGpuError if the pod has GPUs that torch cannot use."""
    if (num_gpus := count_visible_gpus(os.environ)) and not torch.cuda.is_available():
        raise NoGpuError(
            f"this pod has {num_gpus} GPUs, but torch {torch.__version__} can use none of them: "
            f"{_explain_unusable_gpus()}. To train on the CPU, set CUDA_VISIBLE_DEVICES to -1 in spec.env"
        )


def _explain_unusable_gpus() -> str:
    """Return the cause and the fix. `is_available` only warns of the cause, and the initialization raises it."""
    if torch.version.cuda is None:
        return f"{CPU_BUILD}. Use a build with CUDA"
    reason = "CUDA reports no device"
    try:
        torch.cuda.init()  # type: ignore[no-untyped-call]
    except Exception as error:
        reason = str(error).partition("\n")[0]
    return explain_cuda_start(reason, torch.version.cuda)


def _get_default_device(rank_info: RankInfo) -> torch.device:
    return torch.device("cuda", rank_info.local_rank) if torch.cuda.is_available() else torch.device("cpu")


def form_group(
    rank_info: RankInfo, is_cancelled: Callable[[], bool], on_joined: Callable[[], None] = lambda: None
) -> Group:
    """Initialize the default process group through MASTER_ADDR and MASTER_PORT. Collective.

    CUDA tensors use NCCL, with one process per GPU, and CPU tensors use gloo.

    Args:
        rank_info: The rank of this process and the size of the group.
        is_cancelled: Polled while waiting. Returns True if the group is no longer wanted.
        on_joined: Called when all ranks have reached the store, and before the backend connects them.

    Raises:
        PeerGoneError: The rendezvous was cancelled or timed out, or a peer does not have the job's secret.
    """
    device = _get_default_device(rank_info)
    if device.type == "cuda":
        torch.cuda.set_device(device)
    backend = "cpu:gloo,cuda:nccl" if device.type == "cuda" else "gloo"
    join_default_group(
        rank_info, is_cancelled, on_joined, backend, SUPERVISED_TIMEOUT if HEARTBEAT_FILE in os.environ else TIMEOUT
    )
    authenticate_peers()
    return Group(rank_info.rank, rank_info.world_size, device, rank_info.local_world_size)


def join_default_group(
    rank_info: RankInfo,
    is_cancelled: Callable[[], bool],
    on_joined: Callable[[], None],
    backend: str | None,
    timeout: timedelta | None,
    **options: Any,
) -> None:
    """Create the group with the given arguments of `init_process_group`, but do not authenticate it. Collective."""
    store = _rendezvous(rank_info, is_cancelled)
    on_joined()
    connect_timeout = CONNECT * math.ceil(rank_info.world_size / _RANKS_PER_CONNECT)
    init_default_group(
        backend,
        store,
        rank_info.rank,
        rank_info.world_size,
        timeout=timeout,
        connect_timeout=connect_timeout,
        cancelled=is_cancelled,
        **options,
    )


@contextmanager
def single_rank_group() -> Iterator[None]:
    """Make this process a default group of its own inside the block, for example to warm up a model."""
    # Since torch 2.16, the flight recorder would take this process for rank zero, and warn about its real rank later.
    with ATTACH_RECORDER.apply(lambda *args, **kwargs: None):
        dist.init_process_group("gloo", store=HashStore(), rank=0, world_size=1)
        try:
            yield
        finally:
            leave_group()


def _rendezvous(rank_info: RankInfo, is_cancelled: Callable[[], bool]) -> Store:
    """Wait until all ranks have checked in, and return the store."""
    if rank_info.world_size == 1:
        return HashStore()  # A single rank needs no address.
    address = os.environ["MASTER_ADDR"]
    port = int(os.environ["MASTER_PORT"])
    uses_torchrun_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"  # torchrun already serves a store.
    is_server = rank_info.rank == 0 and not uses_torchrun_store
    store = (
        _open_store(address, port, CONNECT, is_server=True)
        if is_server
        else _connect_to_store(address, port, is_cancelled)
    )
    store.set_timeout(TIMEOUT)
    # The prefix keeps out callers from another job, whose pod may have had this address before.
    job = os.environ.get("TORCHELASTIC_RUN_ID", "")
    attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
    job_store = PrefixStore(f"disttrain/{job}/{attempt}", store)
    job_store.add("here", 1)
    _poll_until(
        lambda: job_store.add("here", 0) >= rank_info.world_size, is_cancelled, "not all ranks joined the rendezvous"
    )
    return job_store


def _open_store(address: str, port: int, timeout: timedelta, *, is_server: bool = False) -> TCPStore:
    return TCPStore(address, port, is_master=is_server, timeout=timeout, wait_for_workers=False)


def _connect_to_store(address: str, port: int, is_cancelled: Callable[[], bool]) -> TCPStore:
    """Connect to rank zero's store.

    The address may still belong to another process or to a previous group. torch would retry that for its whole
    timeout, without a way to cancel.
    """
    stores: list[TCPStore] = []

    def try_connect() -> bool:
        if _accepts_connections(address, port):
            with suppress(RuntimeError):
                stores.append(_open_store(address, port, _PROBE_TIMEOUT))
        return bool(stores)

    _poll_until(try_connect, is_cancelled, f"rank 0 cannot be reached at {address}:{port}")
    return stores[0]


def _poll_until(condition: Callable[[], bool], is_cancelled: Callable[[], bool], error_message: str) -> None:
    deadline = time.monotonic() + TIMEOUT.total_seconds()
    while not condition():
        if is_cancelled() or time.monotonic() > deadline:
            raise PeerGoneError(error_message)
        time.sleep(_POLL_SECONDS)


def _accepts_connections(address: str, port: int) -> bool:
    try:
        socket.create_connection((address, port), timeout=_PROBE_TIMEOUT.total_seconds()).close()
    except OSError:
        return False
    return True
