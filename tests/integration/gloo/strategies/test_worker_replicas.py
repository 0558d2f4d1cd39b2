"""With local steps, the ranks of a worker are one replica. The reference is torch's post-local SGD with a subgroup."""

from __future__ import annotations

from contextlib import nullcontext, suppress
from dataclasses import replace

import pytest

pytest.importorskip("torch")

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_, parameters_to_vector
from torch.utils.data import TensorDataset

from disttrain_contract.strategy import Compression, StrategyConfig, Synchronization
from disttrain_runtime.distributed import traffic
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.script_strategy import StrategyTarget
from disttrain_runtime.task import Task
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.task.strategies.script.strategy import DDPStrategy
from support.harness.gloo_group import run_on_ranks
from support.scenarios.strategies import RankTrainer

pytestmark = pytest.mark.torch

WORLD, PER_WORKER, STEPS, EVERY, MAX_NORM, BATCH_SIZE = 4, 2, 12, 4, 0.2, 16
AVERAGING = Synchronization(method="modelAveraging", every_steps=EVERY)
ONLY_PARAMETERS = Synchronization(method="diLoCo", every_steps=EVERY, outer_learning_rate=1.0, outer_momentum=0.0)
ORDER = SampleOrder(seed=0, samples=64, batch_size=BATCH_SIZE)


def build_task(momentum=0.0):
    torch.manual_seed(0)
    return Task(
        model=nn.Sequential(nn.Linear(64, 1024), nn.Tanh(), nn.Linear(1024, 64)),
        train_data=TensorDataset(torch.randn(64, 64), torch.randn(64, 64)),
        loss=mse_loss,
        optimizer=lambda parameters: torch.optim.SGD(parameters, 0.5, momentum=momentum),
        batch_size=BATCH_SIZE,
        steps=STEPS,
    )


def flatten(model):
    return parameters_to_vector(model.parameters()).detach()


def count_bytes_between_workers(group):
    """Return the bytes that all TCP connections between two workers have carried, according to the kernel."""
    group.barrier()
    own = {}
    for fd, name in traffic._list_sockets().items():
        with suppress(OSError, IndexError), traffic._duplicate(fd, name) as connection:
            own[connection.getsockname()[1], connection.getpeername()[1]] = traffic._read_traffic(fd, name)[1]
    ranks = [None] * WORLD
    dist.all_gather_object(ranks, own)
    workers = {ports: rank // PER_WORKER for rank, sockets in enumerate(ranks) for ports in sockets}
    return sum(
        sent
        for sockets in ranks
        for ports, sent in sockets.items()
        if workers[ports] != workers.get(ports[::-1], workers[ports])
    )


def run_loop(task, model, optimizer, end_step):
    """Accumulate two microbatches and clip."""
    for step in range(STEPS):
        optimizer.zero_grad()
        indices = torch.tensor(ORDER.batch_slice(step, dist.get_rank(), WORLD).indices)
        for part, microbatch in enumerate(indices.chunk(2)):
            inputs, targets = task.train_data[microbatch]
            with nullcontext() if part else model.no_sync():
                (mse_loss(model(inputs), targets) / 2).backward()
        clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
        end_step()


def train_with_torch(group, task, subgroup):
    model = DistributedDataParallel(task.model)
    model.register_comm_hook(PostLocalSGDState(None, subgroup, start_localSGD_iter=0), post_localSGD_hook)
    averager, optimizer = PeriodicModelAverager(EVERY, warmup_steps=EVERY - 1), task.optimizer(model.parameters())
    before = count_bytes_between_workers(group)
    run_loop(task, model, optimizer, lambda: averager.average_parameters(model.parameters()))
    return flatten(model), count_bytes_between_workers(group) - before


def train_script(group, task, config):
    model = DistributedDataParallel(task.model, bucket_cap_mb=0.1)
    strategy, optimizer = (
        DDPStrategy(config, replace(group, local_world_size=PER_WORKER)),
        task.optimizer(model.parameters()),
    )
    with strategy.apply(StrategyTarget(lambda: [model], lambda: [optimizer]), 0):
        before = count_bytes_between_workers(group)
        run_loop(task, model, optimizer, strategy.end_step)
    sent = count_bytes_between_workers(group) - before
    assert strategy.describe().sent_bytes_per_step * STEPS * 2 == pytest.approx(sent, rel=0.05, abs=50_000)
    return flatten(model), sent


def train_task(join_group, task, config):
    config = replace(config, accumulate=2, max_grad_norm=MAX_NORM)
    trainer = RankTrainer(join_group, config, task, per_worker=PER_WORKER)
    before = count_bytes_between_workers(trainer.group)
    trainer.train(range(STEPS))
    return trainer.weights, count_bytes_between_workers(trainer.group) - before


def compare_with_torch(join_group, synchronization, momentum):
    config, (group, _) = StrategyConfig(synchronization=synchronization), join_group()
    expected, torch_bytes = train_with_torch(group, build_task(momentum), dist.new_subgroups(PER_WORKER)[0])
    results = {"script": train_script(group, build_task(momentum), config)}
    results["task"] = train_task(join_group, build_task(momentum), config)
    moved = (expected - flatten(build_task().model)).norm()
    errors = {name: (float((weights - expected).norm() / moved), sent) for name, (weights, sent) in results.items()}
    return errors, torch_bytes, expected.nbytes


@pytest.mark.parametrize(
    ("synchronization", "momentum"),
    [(AVERAGING, 0.0), (ONLY_PARAMETERS, 0.9)],
    ids=["modelAveraging", "diLoCo"],
)
def test_matches_post_local_sgd(synchronization, momentum):
    """Torch does not average the optimizer's state, so only diLoCo is compared with momentum."""
    results = run_on_ranks(WORLD, compare_with_torch, synchronization, momentum)
    errors, torch_bytes, model_bytes = results[0]
    print(f"(error, bytes between workers): {errors}, torch: {torch_bytes} bytes, model: {model_bytes} bytes")
    assert all(result[0] == errors for result in results)
    for error, sent in errors.values():
        assert error < 1e-4
        assert sent == pytest.approx(2 * model_bytes * STEPS / EVERY, rel=0.03), "once in each direction"


def check_compression(join_group):
    for method, fraction in (("bf16", 0.5), ("topK", 0.2), ("powerSGD", 0.26)):
        compression = Compression(method=method, **{"topK": {"ratio": 0.1}, "powerSGD": {"rank": 15}}.get(method, {}))
        config = StrategyConfig(synchronization=ONLY_PARAMETERS, compression=compression)
        weights, sent = train_task(join_group, build_task(), config)
        assert sent == pytest.approx(fraction * 2 * weights.nbytes * STEPS / EVERY, rel=0.1), method
        others = [None] * WORLD
        dist.all_gather_object(others, weights)
        assert all(torch.equal(other, weights) for other in others), method


def test_compressed_changes_leave_worker_once():
    run_on_ranks(WORLD, check_compression)


def check_buffers(join_group):
    task = build_task()
    task = replace(task, model=nn.Sequential(nn.BatchNorm1d(64), task.model))
    trainer = RankTrainer(join_group, StrategyConfig(synchronization=AVERAGING), task, per_worker=PER_WORKER)
    trainer.train(range(EVERY))
    expected = torch.zeros(64)
    for step in range(EVERY):
        expected.lerp_(task.train_data[list(ORDER.global_batch(step))][0].mean(0), 0.1)
    torch.testing.assert_close(task.model[0].running_mean, expected)


def test_batch_statistics_cover_all_ranks():
    run_on_ranks(WORLD, check_buffers)


def check_sparse_gradients(join_group):
    data = TensorDataset(torch.arange(64), torch.zeros(64, 4))
    task = replace(build_task(), model=nn.Embedding(64, 4, sparse=True), train_data=data)
    trainer = RankTrainer(join_group, StrategyConfig(synchronization=AVERAGING), task, per_worker=PER_WORKER)
    with pytest.raises(TaskError, match="'weight' is sparse"):
        trainer.train(range(1))


def test_sparse_gradients_are_refused():
    run_on_ranks(PER_WORKER, check_sparse_gradients)
