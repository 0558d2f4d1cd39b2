"""Trains many cases in one set of ranks, through the calls that the training loop makes, and judges each result."""

from __future__ import annotations

import enum
import gc
import importlib
import logging
import multiprocessing
import os
import warnings
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from multiprocessing.context import BaseContext
from tempfile import TemporaryDirectory

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor.debug import _clear_sharding_prop_cache

from disttrain_runtime.distributed.group import Group, leave_group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.data import training_batches
from disttrain_runtime.task.sampler import SampleOrder, slice_batch
from disttrain_runtime.task.strategies import make_strategy
from disttrain_runtime.task.strategies.parallel.dtensor import select_local, to_local
from support.splits.tasks import PER_WORKER, STEPS, WORLD_SIZE, Case

_TOLERANCE = 0.01
"""By which fraction of its movement a parameter may differ, besides what rounding errors explain."""
_LAZY_MODULES = (
    "torch._dynamo",
    "disttrain_runtime.task.strategies.parallel.pipeline.plan",
    "disttrain_runtime.task.strategies.parallel.replicated",
    "disttrain_runtime.task.strategies.parallel.tensor",
    "disttrain_runtime.task.strategies.sync.all_reduce",
    "disttrain_runtime.task.strategies.sync.parameter_server.synchronizer",
)
"""Each forked process would otherwise import these."""
_CPU = torch.device("cpu")


class Verdict(enum.IntEnum):
    """What has become of a case. Among the ranks, the largest value counts."""

    MATCHED = 0
    WRONG = 1
    """It has succeeded with other weights than its reference, or depends on the split without saying so."""
    FAILED = 2
    """It has ended with an error other than a `TaskError` up to its first update."""
    REFUSED = 3


@dataclass(frozen=True)
class Outcome:
    """The verdict, with the error, the wrong parameter or the notes of the status."""

    verdict: Verdict
    detail: str = ""


def run_cases(cases: Sequence[Case], context: BaseContext) -> list[Outcome]:
    """Start the ranks in a multiprocessing context, and return the outcome of each case."""
    _import_lazy_modules()  # Ranks that are forked from this process then have them.
    with TemporaryDirectory() as folder, ProcessPoolExecutor(WORLD_SIZE, context) as executor:
        by_rank = list(executor.map(partial(_run_rank, cases, folder), range(WORLD_SIZE)))
    # If one rank refuses a case, the others see a failure of that peer.
    return [max(outcomes, key=lambda outcome: outcome.verdict) for outcomes in zip(*by_rank, strict=True)]


def _run_rank(cases: Sequence[Case], folder: str, rank: int) -> list[Outcome]:
    """Return this rank's outcome of each case.

    They run in a forked process that exits after an error, which ends the waits of the other ranks, as in a job.
    """
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    _import_lazy_modules()
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    gc.freeze()  # Otherwise each collection scans all of torch.
    outcomes: list[Outcome] = []
    while len(outcomes) < len(cases):
        with multiprocessing.get_context("fork").Pool(1) as pool:
            for case in cases[len(outcomes) :]:
                outcomes.append(pool.apply(_run_case, (case, f"{folder}/{len(outcomes)}", rank)))
                if rank == 0 or outcomes[-1].verdict is Verdict.WRONG:
                    last = outcomes[-1]
                    print(f"seed {case.seed}, rank {rank}: {last.verdict.name} {last.detail[:120]}", flush=True)
                if outcomes[-1].verdict >= Verdict.FAILED:
                    break
    return outcomes


def _import_lazy_modules() -> None:
    for module in _LAZY_MODULES:
        importlib.import_module(module)


def _join_group(store: str, rank: int) -> Group:
    dist.init_process_group("gloo", f"file://{store}", timedelta(seconds=180), WORLD_SIZE, rank)
    return Group(rank, WORLD_SIZE, _CPU, local_world_size=PER_WORKER)


def _run_case(case: Case, store: str, rank: int) -> Outcome:
    """Train a case on this rank, and compare its part of the weights. Collective."""
    leave_group()
    _clear_sharding_prop_cache()  # type: ignore[no-untyped-call]
    task = case.build_task()
    start = {name: param.detach().clone() for name, param in task.model.named_parameters()}
    order = SampleOrder(seed=0, samples=len(task.train_data), batch_size=task.batch_size)
    finished = 0
    try:
        strategy = make_strategy(case.make_config(), task, _CPU)
        samples = order.global_batch(0)[: strategy.warm_up_batch_size(task.batch_size)]
        with single_rank_group():
            strategy.warm_up(next(training_batches(task, order, [slice_batch(samples, 0, 0, 1)], _CPU)))
        strategy.join(_join_group(store, rank))
        strategy.broadcast_initial_state()
        strategy.plan.verify()
        for batch in training_batches(task, order, (strategy.select_samples(order, n) for n in range(STEPS)), _CPU):
            strategy.step(batch)
            finished += 1
        strategy.group.barrier()
    except Exception as error:
        is_refused = isinstance(error, TaskError) and finished <= int(
            "server" in case.plans
        )  # A server updates in the background.
        return Outcome(Verdict.REFUSED if is_refused else Verdict.FAILED, f"{type(error).__name__}: {error}")
    params = strategy.state.shard.trainable
    moved = {name: to_local(param.detach()) - select_local(start[name], param) for name, param in params.items()}
    notes = strategy.plan.list_notes()
    # Without a note, the job claims to equal a loop over whole batches.
    for is_split in (True,) if notes else (True, False):
        if name := _find_wrong_parameter(case, params, moved, is_split=is_split):
            return Outcome(
                Verdict.WRONG, f"{name} differs from the loop over {'split' if is_split else 'whole'} batches"
            )
    return Outcome(Verdict.MATCHED, "; ".join(notes))


def _find_wrong_parameter(
    case: Case, params: Mapping[str, Tensor], moved: Mapping[str, Tensor], *, is_split: bool
) -> str | None:
    expected = case.train_reference(is_split=is_split)
    floor = 1e-4 * max(float(change.norm()) for change in expected.values())
    errors = {name: float((moved[name] - select_local(expected[name], params[name])).norm()) for name in moved}
    wrong = [name for name in moved if not errors[name] <= _TOLERANCE * (float(expected[name].norm()) + floor)]
    if not wrong:
        return None
    # Muon computes in 16 bits, so that the last bit of a gradient can change its update by a percent.
    noisy = case.train_reference(is_split=is_split, noise=1e-6)
    return next((name for name in wrong if not errors[name] <= 5 * float((noisy[name] - expected[name]).norm())), None)
