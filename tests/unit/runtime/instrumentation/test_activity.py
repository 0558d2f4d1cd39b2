"""Tests what the stack sampler tells the agent."""

from __future__ import annotations

import _thread
import gc
import importlib
import socket
import threading
import weakref

import pytest

from disttrain_runtime.instrumentation.activity import WINDOW, ActivitySampler
from disttrain_runtime.rank.heartbeat import PAGE, Heartbeat, read_heartbeat
from disttrain_runtime.rank.stacks import is_runtime_wait


def create_sampler() -> tuple[ActivitySampler, bytearray]:
    """Return a sampler whose heartbeat is old, and its page."""
    page = bytearray(PAGE)
    return ActivitySampler(Heartbeat(page, lambda: 1e-9)), page


@pytest.mark.parametrize(("size", "moves"), [(1, 0), (16_000, 1)])
def test_traffic_is_movement(size: int, moves: int) -> None:
    sampler, page = create_sampler()
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sender,
        server.accept()[0] as receiver,
    ):
        for _ in range(2 * WINDOW):
            sender.sendall(bytes(size))
            receiver.recv(size, socket.MSG_WAITALL)
            sampler.sample()
    heartbeat = read_heartbeat(page)
    assert heartbeat is not None and heartbeat.moves == moves


@pytest.mark.torch
@pytest.mark.parametrize("module", ["distributed.group", "recovery.sync.coordinator", "recovery.snapshots.pod"])
def test_lock_in_runtime_module_is_a_wait_for_ranks(module: str) -> None:
    caller = importlib.import_module(f"disttrain_runtime.{module}")
    assert is_runtime_wait(((threading.__file__, 1), (str(caller.__file__), 1), ("train.py", 1)))


def test_work_in_backward_thread_is_no_wait() -> None:
    sampler, page = create_sampler()
    started, finished, gate = threading.Event(), threading.Event(), threading.Lock()
    autograd: dict[str, object] = {}
    source = "def run(ready, work):\n    ready(), work()"
    exec(compile(source, "/lib/torch/autograd/function.py", "exec"), autograd)

    def is_waiting() -> bool:
        sampler.sample()
        heartbeat = read_heartbeat(page)
        return heartbeat is not None and heartbeat.in_collective

    def compile_graph() -> None:
        started.set()
        finished.wait()

    with gate:
        caller = threading.Thread(target=autograd["run"], args=[int, gate.acquire], daemon=True)
        caller.start()
        sampler.thread_id = caller.ident
        while not is_waiting():
            pass
        _thread.start_new_thread(autograd["run"], (int, compile_graph))  # Like torch's, it has no Python frame above.
        started.wait()
        was_waiting = is_waiting()
        finished.set()
    assert not was_waiting


@pytest.mark.parametrize("is_collecting", [False, True])
def test_sample_keeps_no_frame_alive(is_collecting: bool) -> None:
    sampler, _ = create_sampler()

    def forward() -> weakref.ref[set[int]]:
        activations: set[int] = set()
        thread = threading.Thread(target=sampler.sample)
        thread.start()
        thread.join()
        return weakref.ref(activations)

    if not is_collecting:
        gc.disable()
    try:
        assert forward()() is None
        assert gc.isenabled() == is_collecting
    finally:
        gc.enable()
