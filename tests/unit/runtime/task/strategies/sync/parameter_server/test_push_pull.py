"""Tests how a worker notices that its server has died."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from disttrain_runtime.task.strategies.sync.parameter_server.push_pull import ServerTopology, SyncInterval

pytestmark = pytest.mark.torch


def test_lost_send_does_not_hide_error(monkeypatch):
    """In gloo, a send whose receiver has died may never end."""
    has_died, has_ended = threading.Event(), threading.Event()

    def receive(*_, **__):
        has_died.wait()
        raise ConnectionResetError

    monkeypatch.setattr(dist, "recv", receive)
    monkeypatch.setattr(dist, "isend", lambda *_: SimpleNamespace(wait=has_ended.wait))
    topology = ServerTopology(
        rank=1, replica_ranks=[0, 1], all_servers=[0], channel=None, params=[torch.zeros(2)], partitions=[[0]]
    )
    interval = SyncInterval(topology, None, None, length=1, staleness=1, exact_staleness=False)
    interval.push([torch.ones(2)], [True])
    has_died.set()
    with ThreadPoolExecutor() as pool:
        try:
            assert isinstance(pool.submit(interval.finish).exception(timeout=20), ConnectionResetError)
        finally:
            has_ended.set()
