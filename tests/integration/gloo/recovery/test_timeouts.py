"""Operations wait for a late peer for longer than the connect timeout, and connecting still gives up quickly."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import METHODS, Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.distributed import rendezvous
from disttrain_runtime.distributed.group import leave_group
from disttrain_runtime.distributed.mesh import STAGE, Mesh
from disttrain_runtime.distributed.process_group import init_default_group
from disttrain_runtime.distributed.state_transfer import recv_state, send_state
from disttrain_runtime.errors import PeerGoneError, is_peer_failure
from disttrain_runtime.task import Task
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks
from support.scenarios.strategies import JoinGroup
from support.tasks import parallel

pytestmark = pytest.mark.torch

CONNECT = timedelta(seconds=1)
DELAY_SECONDS = 1.5
"""Longer than `CONNECT`. The delay is the input of these tests, so it cannot be replaced by waiting for a condition."""
STRATEGIES = {method: StrategyConfig(synchronization=Synchronization(method=method)) for method in METHODS} | {
    schedule: StrategyConfig(parallelism=Parallelism(stages=2, schedule=schedule, microbatches=2))
    for schedule in ("1f1b", "zeroBubble")
}


def build_slow_task(delay: float) -> Task:
    """Build a task in which the last rank that computes the loss is `delay` seconds late once."""
    rendezvous.CONNECT = CONNECT
    task, calls = parallel.build(steps=6), 0

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        nonlocal calls
        calls += torch.is_grad_enabled()
        if calls == 4 and (os.environ["RANK"] == "1" or os.environ.get("ANY_RANK_IS_LATE")):
            time.sleep(delay)
            print("was late")
        return task.loss(outputs, targets)

    return replace(task, loss=loss)


def train_with_late_rank(logs: Path, name: str, *args: str) -> None:
    config = RunConfig(entrypoint=f"{__name__}:build_slow_task", args=args, strategy=STRATEGIES[name])
    env = {} if name in METHODS else {"ANY_RANK_IS_LATE": "1"}  # Only one stage of a pipeline computes the loss.
    with Ranks(logs, config, 2, env=env) as ranks:
        codes, output = ranks.wait_for_exit(), ranks.output(0) + ranks.output(1)
    assert codes == [0, 0], output
    assert "was late" in output and ranks.reports.progress.step == 6


@pytest.mark.parametrize("name", ["gossip", "asyncRing", "parameterServer", "1f1b", "zeroBubble"])
def test_training_waits_for_late_rank(tmp_path: Path, name: str) -> None:
    train_with_late_rank(tmp_path, name, "--delay", str(DELAY_SECONDS))


def transfer_from_late_rank(join_group: JoinGroup) -> list[float]:
    """Wait for rank 0 on every kind of group at once, in both directions."""
    rendezvous.CONNECT = CONNECT
    group, _ = join_group()
    channel, stages = group.open_channel(), Mesh(group, 2, 1).get_group(STAGE)
    values = torch.full((3,), float(group.rank))

    def transfer_state() -> None:
        if group.is_rank_zero:
            send_state({"model": {"weight": torch.tensor([7.0])}}, group, 1)
        else:
            values[0] = recv_state(group, 0)["model"]["weight"][0]

    def exchange(over: dist.ProcessGroup | None, index: int) -> Callable[[], object]:
        operation: Any = dist.recv if group.is_rank_zero else dist.send
        return lambda: operation(values[index : index + 1], 1 - group.rank, over, tag=index)

    if group.is_rank_zero:
        time.sleep(DELAY_SECONDS)
    with ThreadPoolExecutor(3) as pool:
        for future in [pool.submit(f) for f in (transfer_state, exchange(channel.channel, 1), exchange(stages, 2))]:
            future.result()
    return values.tolist()


def test_state_transfer_and_subgroups_wait_for_late_rank() -> None:
    assert run_on_ranks(2, transfer_from_late_rank) == [[0.0, 1.0, 1.0], [7.0, 1.0, 1.0]]


def reconnect_after_missing_peer(join_group: JoinGroup) -> tuple[str, list[int]]:
    """Rank 1 reaches the store but never connects. It then joins the next group as a new process would."""
    message = ""
    with pytest.MonkeyPatch.context() as patch:

        def connect(backend: str, store: dist.Store, rank: int, *args: Any, **kwargs: Any) -> None:
            if rank == 1:
                raise PeerGoneError("absent")
            init_default_group(backend, store, rank, *args, **kwargs)

        patch.setattr(rendezvous, "CONNECT", CONNECT)
        patch.setattr(rendezvous, "init_default_group", connect)
        try:
            join_group()
        except PeerGoneError as error:
            message = str(error)
    leave_group()
    group, _ = join_group()
    return message, group.all_gather_int(group.rank)


def test_connect_gives_up_on_missing_peer_and_can_be_retried() -> None:
    (message, ranks), _ = run_on_ranks(2, reconnect_after_missing_peer)
    assert "did not connect to each other within 1 s" in message
    assert ranks == [0, 1]


def connect_late_to_cancelled_group(join_group: JoinGroup) -> tuple[bool, bool]:
    store, timeout = dist.HashStore(), rendezvous.TIMEOUT
    with pytest.raises(PeerGoneError, match="cancelled"):
        init_default_group("gloo", store, 0, 2, timeout=timeout, connect_timeout=timeout, cancelled=lambda: True)
    (abandoned,) = (thread for thread in threading.enumerate() if thread.name == "connect")
    init_default_group("gloo", store, 1, 2, timeout=timeout, connect_timeout=timeout, cancelled=lambda: False)
    abandoned.join()
    rank = dist.get_rank()
    leave_group()
    join_group()
    return rank == 1, dist.distributed_c10d.ProcessGroupGloo is torch._C._distributed_c10d.ProcessGroupGloo


def test_abandoned_connect_does_not_replace_next_group() -> None:
    assert run_on_ranks(1, connect_late_to_cancelled_group) == [(True, True)]


def use_group_after_timeout(join_group: JoinGroup) -> tuple[str, bool] | None:
    group, _ = join_group()
    channel, result = group.open_channel(), None
    if group.is_rank_zero:
        with pytest.raises(RuntimeError, match="Timed out"):
            channel.start_receive(torch.zeros(1), 1).wait(timedelta(milliseconds=10))
        with pytest.raises(RuntimeError) as raised:
            channel.send(torch.zeros(1), 1)
        result = str(raised.value), is_peer_failure(raised.value)
    return result


def test_error_after_timeout_is_secondary_failure() -> None:
    assert run_on_ranks(2, use_group_after_timeout)[0] == ("Application timeout caused pair closure", True)
