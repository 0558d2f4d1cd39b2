"""Runs a function on every rank of a real gloo group, without agent, reports or checkpoints."""

from __future__ import annotations

import os
import queue
import traceback
from collections.abc import Callable
from contextlib import closing
from typing import Any

from dev.ports import allocate_port
from support.harness.gloo_ranks import MP_CONTEXT, start_process

Scenario = Callable[..., Any]
"""An importable function (join_group, *args) with a picklable result.

`join_group()` returns a group and its sockets, and can be called again after the previous group was left.
"""
_SCENARIO_SECONDS = 1100.0
"""One scenario may train a whole table of models, which takes minutes on a slow machine."""
_MAX_RANKS = 8
_MAX_SCENARIOS = 8
"""A process keeps every group that it has left, and the threads of those groups poll."""


class RankPool:
    """Processes that run one scenario after another. They start when a scenario needs them."""

    def __init__(self) -> None:
        self._ranks: list[Any] = []

    def run(self, world: int, scenario: Scenario, *args: Any) -> list[Any]:
        """Return the result of `scenario` on each rank. Fail if any rank raises, and end the processes in that case."""
        try:
            self._start_ranks(world)
            for requests in self._requests[:world]:
                requests.put((world, scenario, args))
            results = self._collect_results(world)
        except BaseException:
            self.close()
            raise
        self._num_scenarios += 1
        if self._num_scenarios == _MAX_SCENARIOS:
            self.close()
        return results

    def close(self) -> None:
        """End the processes. A later scenario starts new ones."""
        while self._ranks:
            rank = self._ranks.pop()
            rank.kill()
            rank.join()

    def _start_ranks(self, world: int) -> None:
        if not self._ranks:  # A killed process may have held the lock of a queue.
            self._num_scenarios, self._results = 0, MP_CONTEXT.Queue()
            self._requests, self._ports = ([MP_CONTEXT.Queue() for _ in range(_MAX_RANKS)] for _ in range(2))
        for rank in range(len(self._ranks), world):
            process = MP_CONTEXT.Process(target=_serve, args=(self._requests[rank], self._results, self._ports, rank))
            start_process(process)
            self._ranks.append(process)

    def _collect_results(self, world: int) -> list[Any]:
        by_rank: dict[int, Any] = {}
        while len(by_rank) < world:
            try:
                rank, result, error = self._results.get(timeout=_SCENARIO_SECONDS)
            except queue.Empty:
                raise AssertionError(f"the scenario hangs; only the ranks {sorted(by_rank)} have finished") from None
            assert error is None, f"rank {rank}: {error}"
            by_rank[rank] = result
        return [by_rank[rank] for rank in range(world)]


SHARED_RANKS = RankPool()
"""The fixtures of tests/integration/gloo/strategies close it after each file."""


def run_on_ranks(world: int, scenario: Scenario, *args: Any) -> list[Any]:
    """Return the result of `scenario` on each rank of new processes. Fail if any rank raises."""
    with closing(RankPool()) as pool:
        return pool.run(world, scenario, *args)


def run_on_shared_ranks(world: int, scenario: Scenario, *args: Any) -> list[Any]:
    """Do the same in the processes of earlier tests, for a scenario that leaves no patch or setting behind."""
    return SHARED_RANKS.run(world, scenario, *args)


_groups: list[Any] = []
"""Keeps the connections of a rank open while a slower one still uses them."""


def _serve(requests: Any, results: Any, ports: list[Any], rank: int) -> None:
    from disttrain_runtime.worker import make_deterministic

    make_deterministic()
    while True:
        try:
            world, scenario, args = requests.get()
            results.put((rank, _run_scenario(ports[:world], rank, scenario, args), None))
        except BaseException:  # pytest's failures are no `Exception`.
            results.put((rank, None, traceback.format_exc()))


def _run_scenario(ports: list[Any], rank: int, scenario: Scenario, args: tuple[Any, ...]) -> Any:
    from disttrain_runtime.config import RankInfo
    from disttrain_runtime.distributed.group import Group, leave_group
    from disttrain_runtime.distributed.rendezvous import form_group
    from disttrain_runtime.distributed.traffic import GroupSockets

    def join_group() -> tuple[Group, GroupSockets]:
        if rank == 0:  # The port is chosen just before its use, because other processes take ports too.
            port = allocate_port()
            for port_queue in ports:
                port_queue.put(port)
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(ports[rank].get()))
        connections = GroupSockets()
        _groups.append(form_group(RankInfo(rank=rank, world_size=len(ports), local_rank=rank), lambda: False))
        return _groups[-1], connections

    leave_group()  # All ranks have finished the previous scenario by now.
    return scenario(join_group, *args)
