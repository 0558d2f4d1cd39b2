"""Run a function on every rank of a group of new processes, forked from a server that has imported torch."""

from __future__ import annotations

import gc
import multiprocessing
import os
import queue
import time
import traceback
from collections.abc import Callable, Mapping
from tempfile import TemporaryDirectory
from typing import Any

from dev.ports import allocate_port
from disttrain_runtime.agent.launching.launch import MALLOC_ENV

RankFunction = Callable[..., Any]
"""Runs on each rank and returns a picklable result. It must be importable, so it cannot be a closure."""
PRELOAD = ["benchmarks.strategies.rank_functions"]
TIMEOUT_SECONDS = 300.0
"""A function that takes longer is considered hung."""
SCRATCH = "BENCHMARK_SCRATCH"
"""Name of the environment variable with a directory that all ranks share."""
_POLL_SECONDS = 0.2

os.environ["OMP_NUM_THREADS"] = "1"  # Spinning OpenMP threads would make the ranks wait for each other.
os.environ |= MALLOC_ENV  # The baselines get the same allocator settings as disttrain.
context = multiprocessing.get_context("forkserver")
context.set_forkserver_preload(PRELOAD)


def run_on_ranks(world_size: int, function: RankFunction, *args: Any, per_worker: int | None = None) -> list[Any]:
    """Run `function(*args)` on new ranks and return the results by rank. Exit if any rank fails."""
    result_queue: Any = context.Queue()
    first = str(allocate_port())
    second = str(allocate_port())
    scratch = TemporaryDirectory(prefix="disttrain-")
    shared_env = {
        "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": first, "SECOND_PORT": second, "GLOO_SOCKET_IFNAME": "lo",
        SCRATCH: scratch.name,
    }  # fmt: skip
    ranks = [
        context.Process(
            target=run_rank,
            args=(result_queue, rank_environment(r, world_size, per_worker) | shared_env, function, args),
        )
        for r in range(world_size)
    ]
    for rank in ranks:
        rank.start()
    try:
        return collect(result_queue, ranks)
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()
        scratch.cleanup()


def collect(result_queue: Any, ranks: list[Any]) -> list[Any]:
    """Wait for one result from each rank."""
    results: dict[int, Any] = {}
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while len(results) < len(ranks):
        try:
            rank, result, error = result_queue.get(timeout=_POLL_SECONDS)
        except queue.Empty:
            crashed = [r for r, process in enumerate(ranks) if r not in results and process.exitcode not in (None, 0)]
            if crashed or time.monotonic() > deadline:
                raise SystemExit(
                    f"ranks {crashed or 'all'} of {len(ranks)} returned no result; only {sorted(results)} did"
                ) from None
            continue
        if error is not None:
            raise SystemExit(f"rank {rank}: {error}")
        results[rank] = result
    return [results[rank] for rank in range(len(ranks))]


def run_rank(result_queue: Any, environment: Mapping[str, str], function: RankFunction, args: tuple[Any, ...]) -> None:
    """Run the function in a rank's process and put its result or traceback on the queue."""
    os.environ.update(environment)
    # The agent's fork server does the same. Otherwise a collection scans all of torch for 0.3 s during a step.
    gc.freeze()
    try:
        result_queue.put((int(environment["RANK"]), function(*args), None))
    except Exception:
        result_queue.put((int(environment["RANK"]), None, traceback.format_exc()))


def rank_environment(rank: int, world_size: int, per_worker: int | None = None) -> dict[str, str]:
    """Return torchrun's environment variables for a rank. By default, all ranks are on one worker."""
    local = per_worker or world_size
    return {
        "RANK": str(rank), "LOCAL_RANK": str(rank % local),
        "WORLD_SIZE": str(world_size), "LOCAL_WORLD_SIZE": str(local),
    }  # fmt: skip
