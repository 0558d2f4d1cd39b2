"""Measure the time to a target accuracy on a slow link, and compare it with the predicted step time."""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import count
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from benchmarks.strategies import link_emulator
from benchmarks.strategies.baselines.data_parallel import LocalBaseline
from benchmarks.strategies.baselines.ddp import Ddp
from benchmarks.strategies.digits import build_mlp_task
from benchmarks.strategies.formulas import Sizes
from benchmarks.strategies.launcher import collect, context, rank_environment, run_on_ranks, run_rank
from benchmarks.strategies.link_cases import LINK_CASES, get_link_case
from benchmarks.strategies.link_model import Link
from benchmarks.strategies.loop import InstrumentedLoop, StopTraining
from benchmarks.strategies.report import BASELINE_DDP, first_point_at_target, median_run, seconds_to_target
from dev.ports import allocate_port
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.config import RankInfo
from disttrain_runtime.distributed.rendezvous import form_group
from disttrain_runtime.strategies.strategy import DataParallelInfo
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import training_batches
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.task_loop.evaluate import evaluate

RANKS = 4
TARGET = 0.95
STEPS = 480
"""Length of the learning rate schedule. It is the same for all cases, even if they stop earlier."""
EVALUATE_EVERY = 4
"""Steps between evaluations. An evaluation is skipped unless the step is a sync point."""
COMPUTE_STEPS = 32
"""Steps over which the computation time is measured without communication."""
Points = list[dict[str, float]]


def measure(seconds: float, seeds: int, only: Sequence[str] | None, results: dict[str, Any]) -> Iterator[str]:
    """Measure each case into `results` and yield a progress line. The seed with the median time is reported."""
    if "runs" not in results:
        results.clear()
    compute = statistics.median(run_on_ranks(RANKS, measure_compute_seconds))
    results |= {
        "megabits": link_emulator.MEGABITS, "delay_ms": 1000 * link_emulator.DELAY,
        "rtt_ms": link_emulator.round_trip(context), "ranks": RANKS,
        "target": TARGET, "limit": seconds, "compute_ms": 1000 * compute,
    }  # fmt: skip
    runs: dict[str, Any] = results.setdefault("runs", {})
    task = build_mlp_task(1)
    sizes = Sizes(tuple(tuple(p.shape) for p in task.model.parameters()), RANKS, task.batch_size)
    for case in (item for item in LINK_CASES if not only or item.name in only):
        curves = [run_over_link(case.name, seconds, seed) for seed in range(1, seeds + 1)]
        points = median_run(curves, TARGET)
        runs[case.name] = {
            "points": points, "arrivals": [seconds_to_target(item, TARGET) for item in curves],
            "load": os.getloadavg()[0], "bytes": case.bytes(sizes),
            "theory_seconds": case.seconds(sizes, Link(link_emulator.MEGABITS, link_emulator.DELAY), compute),
        }  # fmt: skip
        results["runs"] = {item.name: runs[item.name] for item in LINK_CASES if item.name in runs}
        last = points[-1]
        yield (
            f"link: {case.name}: step {last['step']:.0f} after {last['seconds']:.0f} s, accuracy {last['accuracy']:.3f}"
        )


def measure_compute_seconds() -> float:
    """Return this rank's step time in seconds while all ranks compute and none communicates."""
    group = form_group(RankInfo.from_env(os.environ), lambda: False)
    baseline = _NoCommunication(build_mlp_task(COMPUTE_STEPS), {})
    times = []
    for _ in range(COMPUTE_STEPS):
        group.barrier()
        start = time.perf_counter()
        baseline.step()
        times.append(time.perf_counter() - start)
    return statistics.median(times)


class _NoCommunication(LocalBaseline):
    """A baseline that never communicates."""

    @override
    def exchange(self) -> None:
        pass


def run_over_link(name: str, seconds: float, seed: int) -> Points:
    """Train one case over the emulated link and return its accuracy curve."""
    result_queue: Any = context.Queue()
    port = str(allocate_port())
    pairs = [context.Pipe() for _ in range(RANKS)]
    shared_env = {
        "MASTER_ADDR": link_emulator.address(0),
        "MASTER_PORT": port,
        "GLOO_SOCKET_IFNAME": link_emulator.NAME,
    }
    ranks = [
        context.Process(
            target=run_rank,
            args=(
                result_queue,
                rank_environment(r, RANKS) | shared_env,
                train_on_link,
                (rank_end, name, seconds, seed),
            ),
        )
        for r, (_, rank_end) in enumerate(pairs)
    ]
    forwarder = context.Process(
        target=link_emulator.forward_with_delay, args=([forwarder_end for forwarder_end, _ in pairs],)
    )
    for process in (forwarder, *ranks):
        process.start()
    try:
        points: Points = collect(result_queue, ranks)[0]
        return points
    finally:
        for process in (forwarder, *ranks):
            process.kill()
            process.join()


def train_on_link(end: Any, name: str, seconds: float, seed: int) -> Points:
    """Connect this rank to the link and train."""
    link_emulator.attach_rank(int(os.environ["RANK"]), end)
    return (
        train_baseline(seconds, seed)
        if name == BASELINE_DDP
        else train_disttrain(get_link_case(name).config, seconds, seed)
    )


class _AccuracyCurve:
    """Records accuracy against training time. The clock is stopped during evaluation."""

    def __init__(self, seconds: float) -> None:
        self.points: Points = [{"step": 0, "seconds": 0.0, "accuracy": 0.1}]
        self._limit = seconds
        self._elapsed = 0.0

    def start(self) -> None:
        dist.barrier()
        self._start = time.monotonic()

    def stop(self) -> None:
        self._elapsed += time.monotonic() - self._start

    def record(self, step: int, accuracy: float) -> bool:
        """Record a point and return whether to stop. Collective: rank 0 decides."""
        self.points.append({"step": step, "seconds": self._elapsed, "accuracy": accuracy})
        reached = first_point_at_target(self.points, TARGET) is not None
        should_stop = torch.tensor([reached or self._elapsed >= self._limit or step >= STEPS])
        dist.broadcast(should_stop, 0)
        return bool(should_stop)


def train_disttrain(config: StrategyConfig, seconds: float, seed: int) -> Points:
    """Train with disttrain's loop and return the accuracy curve."""
    loop = InstrumentedLoop(partial(build_mlp_task, STEPS + 1), config, seed)
    group = loop.join()
    curve = _AccuracyCurve(seconds)

    def before_step(step: int) -> None:
        if step % EVALUATE_EVERY or (step and not loop.strategy.is_sync_step(step)):
            return
        if step:
            curve.stop()
            metrics = evaluate(
                loop.task, loop.strategy.evaluation_model(), group, loop.strategy.dp_info, lambda phase: None
            )
            if curve.record(step, metrics["accuracy"]):
                raise StopTraining
        curve.start()

    loop.run(before_step)
    return curve.points


def iterate_batches(task: Task, seed: int, rank: int, ranks: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield this rank's batches in disttrain's sample order, because the order affects the steps to the target."""
    order = SampleOrder(seed=seed, samples=len(task.train_data), batch_size=task.batch_size)
    slices = (order.batch_slice(step, rank, ranks) for step in count())
    for batch in training_batches(task, order, slices, torch.device("cpu")):
        yield batch.inputs, batch.targets


def train_baseline(seconds: float, seed: int) -> Points:
    """Train with plain DDP and return the accuracy curve."""
    group = form_group(RankInfo.from_env(os.environ), lambda: False)
    reseed(seed, RngStream.BUILD, 0, 0)
    ddp = Ddp(build_mlp_task(STEPS + 1), {})
    ddp.batches = iterate_batches(ddp.task, seed, group.rank, group.world_size)
    assert ddp.task.schedule is not None
    schedule = ddp.task.schedule(ddp.optimizer)
    curve = _AccuracyCurve(seconds)
    curve.start()
    for step in range(1, STEPS + 1):
        ddp.step()
        schedule.step()
        if step % EVALUATE_EVERY == 0:
            curve.stop()
            dp_info = DataParallelInfo(group.rank, group.world_size, group.rank)
            metrics = evaluate(ddp.task, ddp.task.model, group, dp_info, lambda phase: None)
            if curve.record(step, metrics["accuracy"]):
                break
            curve.start()
    return curve.points
