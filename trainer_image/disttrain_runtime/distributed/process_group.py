"""Creation of the default process group, with separate timeouts for connecting and for operations.

gloo takes one timeout. It applies to connecting, and it stays the timeout of every `send` and `recv` for the life of
the group, because `torch.distributed.set_timeout` reaches collectives only. The group is therefore created with the
long timeout, and the wait for the connections is limited from outside.

NCCL may take minutes to connect, and does not notice a peer that dies meanwhile. That wait can be cancelled too, and
the agent limits it.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

import torch
import torch.distributed as dist

from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.system.gloo_threads import batch_scheduled_threads
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.torch_compat.c10d import Store
from disttrain_runtime.torch_compat.devices import has_cuda_context
from disttrain_runtime.torch_compat.groups import load_backend_plugins, reset_group_count

_POLL_SECONDS = 0.05

_GLOO = Patch("torch.distributed.distributed_c10d:ProcessGroupGloo", feature=Feature.RENDEZVOUS, scope=Scope.BLOCK)
_NCCL = Patch("torch.distributed:Backend._plugins.NCCL", feature=Feature.RENDEZVOUS, scope=Scope.BLOCK)


def init_default_group(
    backend: str | None,
    store: Store,
    rank: int,
    world_size: int,
    *,
    timeout: timedelta | None,
    connect_timeout: timedelta,
    cancelled: Callable[[], bool],
    **options: Any,
) -> None:
    """Initialize the default process group. This is a collective, and it can be called again after a failure.

    Args:
        backend: As in `torch.distributed.init_process_group`.
        store: The store through which the ranks exchange their addresses.
        rank: The rank of this process.
        world_size: The number of ranks.
        timeout: The limit for every operation on the group, collective or point-to-point.
        connect_timeout: The limit for gloo to connect to all other ranks.
        cancelled: Polled while connecting. Returns True if the group is no longer wanted.
        **options: Passed to `torch.distributed.init_process_group`.

    Raises:
        PeerGoneError: The ranks did not connect in time, or `cancelled` returned True.
    """

    # Only a backend's constructor may be abandoned in a thread. If all of init_process_group ran there, a peer that
    # connects late would let it register the old group in place of the next one.
    def connect_gloo(constructor: Handler, /, *args: Any, **kwargs: Any) -> Any:
        return _connect(partial(constructor, *args, **kwargs), connect_timeout, cancelled)

    excepthook = sys.excepthook
    try:
        with (
            _GLOO.apply(connect_gloo),
            batch_scheduled_threads(),
            _make_nccl_cancellable(cancelled, options.get("device_id")),
        ):
            dist.init_process_group(backend, store=store, rank=rank, world_size=world_size, timeout=timeout, **options)
    except Exception:
        # The counter is part of the store keys. torch counts a failed attempt too, and a new process starts at zero.
        reset_group_count()
        raise
    finally:
        sys.excepthook = excepthook  # torch wraps the hook once more for every group and never unwraps it.


@contextmanager
def _make_nccl_cancellable(cancelled: Callable[[], bool], device_id: torch.device | int | None) -> Iterator[None]:
    """Construct NCCL backends through `_connect`. Since torch 2.15, the constructor connects."""
    plugins = load_backend_plugins()
    if (plugin := plugins.get("NCCL")) is None:
        yield
        return
    device = _find_selected_device() if device_id is None else device_id

    def construct(*args: Any) -> Any:
        if device is not None:
            torch.cuda.set_device(device)  # A new thread would create a context on GPU 0.
        return plugin.creator_fn(*args)

    def connect(*args: Any) -> Any:
        return _connect(partial(construct, *args), timedelta.max, cancelled)

    with _NCCL.replace(lambda _: plugin._replace(creator_fn=connect), owner=plugins):
        yield


def _find_selected_device() -> int | None:
    """Return this thread's GPU if it is in use. Accelerate selects one only after it has formed the group."""
    if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return None
    used = [index for index in range(torch.cuda.device_count()) if has_cuda_context(index)]
    if used and torch.cuda.current_device() in used:
        return torch.cuda.current_device()
    return None


def _connect(construct: Callable[[], Any], timeout: timedelta, cancelled: Callable[[], bool]) -> Any:
    """Run a blocking constructor in a thread and return the backend. A late result is discarded."""
    results: SimpleQueue[Any] = SimpleQueue()

    def run() -> None:
        try:
            results.put(construct())
        except Exception as error:
            results.put(error)

    threading.Thread(target=run, name="connect", daemon=True).start()
    deadline = time.monotonic() + timeout.total_seconds()
    while True:
        try:
            result = results.get(timeout=_POLL_SECONDS)
        except Empty:
            if cancelled():
                raise PeerGoneError("the process group was cancelled while its ranks were connecting") from None
            if time.monotonic() > deadline:
                raise PeerGoneError(
                    f"the ranks did not connect to each other within {timeout.total_seconds():g} s: "
                    "a rank has died, or the network blocks traffic between the pods"
                ) from None
            continue
        if isinstance(result, Exception):
            raise result
        return result
