"""Runs a function on every rank of a real gloo group, without agent, reports or checkpoints."""

from __future__ import annotations

import os
import queue
import traceback
from collections.abc import Callable
from typing import Any

from dev.ports import allocate_port
from support.harness.gloo_ranks import DEADLINE, MP_CONTEXT, start_process

Scenario = Callable[..., Any]
"""An importable function (join_group, *args) with a picklable result.

`join_group()` returns a group and its sockets, and can be called again after the previous group was left.
"""


def run_on_ranks(world: int, scenario: Scenario, *args: Any) -> list[Any]:
    """Return the result of `scenario` on each rank. Fail if any rank raises."""
    results: Any = MP_CONTEXT.Queue()
    ports = [MP_CONTEXT.Queue() for _ in range(world)]
    ranks = [MP_CONTEXT.Process(target=_rank, args=(results, ports, r, world, scenario, args)) for r in range(world)]
    for rank in ranks:
        start_process(rank)
    by_rank: dict[int, Any] = {}
    try:
        while len(by_rank) < world:
            rank, result, error = results.get(timeout=DEADLINE)
            assert error is None, f"rank {rank}: {error}"
            by_rank[rank] = result
    except queue.Empty:
        raise AssertionError(f"nothing happened for {DEADLINE} s; there are only {sorted(by_rank)}") from None
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()
    return [by_rank[rank] for rank in range(world)]


def _rank(results: Any, ports: list[Any], rank: int, world: int, scenario: Scenario, args: tuple[Any, ...]) -> None:
    from disttrain_runtime.config import RankInfo
    from disttrain_runtime.distributed.group import Group
    from disttrain_runtime.distributed.rendezvous import form_group
    from disttrain_runtime.distributed.traffic import GroupSockets
    from disttrain_runtime.worker import make_deterministic

    groups: list[Group] = []

    def join_group() -> tuple[Group, GroupSockets]:
        if rank == 0:  # The port is chosen just before its use, because other processes take ports too.
            port = allocate_port()
            for port_queue in ports:
                port_queue.put(port)
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(ports[rank].get()))
        connections = GroupSockets()
        groups.append(form_group(RankInfo(rank=rank, world_size=world, local_rank=rank), lambda: False))
        return groups[-1], connections

    try:
        make_deterministic()
        results.put((rank, scenario(join_group, *args), None))
        groups[-1].barrier()
    except Exception:
        results.put((rank, None, traceback.format_exc()))
