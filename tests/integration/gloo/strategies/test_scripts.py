"""`DDPStrategy` in a plain DDP loop: its results by their formulas, its state, and the programs that it refuses."""

from __future__ import annotations

import copy
import math
from contextlib import nullcontext
from itertools import product

import pytest

pytest.importorskip("torch")

import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, vector_to_parameters

from disttrain_contract.strategy import Compression, StrategyConfig, Synchronization
from disttrain_runtime.errors import StrategyError
from disttrain_runtime.recovery.script_strategy import StrategyTarget
from disttrain_runtime.task.strategies.script.strategy import DDPStrategy
from support.harness.gloo_group import run_on_ranks

pytestmark = pytest.mark.torch

STEPS, EVERY, RATIO, MAX_NORM = 8, 3, 0.1, 0.5
DILOCO = Synchronization(method="diLoCo", every_steps=EVERY, outer_learning_rate=0.7, outer_momentum=0.9)
CONFIGS = {
    "powerSGD": StrategyConfig(compression=Compression(method="powerSGD", rank=3)),
    "topK": StrategyConfig(compression=Compression(method="topK", ratio=RATIO)),
    "bf16": StrategyConfig(compression=Compression(method="bf16")),
    "modelAveraging": StrategyConfig(synchronization=Synchronization(method="modelAveraging", every_steps=EVERY)),
    "diLoCo": StrategyConfig(synchronization=DILOCO),
    "both": StrategyConfig(synchronization=DILOCO, compression=Compression(method="powerSGD")),
}


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.optional, self.last = nn.Linear(31, 33), nn.Linear(33, 33), nn.Linear(33, 17)

    def forward(self, step, rank, part=0, *, skips=False):
        inputs = torch.randn(6, 31, generator=torch.Generator().manual_seed(100 * step + 10 * part + rank))
        hidden = self.first(inputs).tanh()
        return (self.last(hidden if skips else self.optional(hidden)) - inputs[:, :17]).square().mean()


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)


def flatten(model):
    return parameters_to_vector(model.parameters()).detach()


class Loop:
    """Accumulates, clips and scales. With unused parameters, no rank uses a layer in step 2, and one in step 5."""

    def __init__(self, group, config, *, is_scaled=False, has_unused=False, warmup_steps=0):
        self.rank, self.has_unused = group.rank, has_unused
        self.model = DistributedDataParallel(Model(), bucket_cap_mb=0.002, find_unused_parameters=has_unused)
        self.optimizer = make_optimizer(self.model)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=256, growth_interval=2, enabled=is_scaled)
        self.strategy = DDPStrategy(config, group, warmup_steps)

    def apply(self):
        return self.strategy.apply(StrategyTarget(lambda: [self.model], lambda: [self.optimizer]), 0)

    def update(self, step, factor=1.0):
        self.optimizer.zero_grad()
        skips = self.has_unused and (step == 2 or (step, self.rank) == (5, 0))
        for part in range(2):
            with nullcontext() if part else self.model.no_sync():
                self.scaler.scale(factor * self.model(step, self.rank, part, skips=skips)).backward()
        self.scaler.unscale_(self.optimizer)
        clip_grad_norm_(self.model.parameters(), MAX_NORM)
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def train(self, first=0, end=STEPS):
        for step in range(first, end):
            self.update(step)
            self.strategy.end_step()
        if end == STEPS and self.strategy.needs_average:
            self.strategy.average_replicas()
        return flatten(self.model)


def compress_top_k(models, residuals):
    sent = torch.zeros_like(residuals)
    for model, residual, row in zip(models, residuals, sent, strict=True):
        residual += parameters_to_vector([parameter.grad for parameter in model.parameters()])
        indices = residual.abs().topk(math.ceil(RATIO * len(residual))).indices
        row[indices], residual[indices] = residual[indices], 0
    for model in models:
        vector_to_parameters(sent.mean(0), [parameter.grad for parameter in model.parameters()])


def simulate(name, ranks):
    """Train all replicas in one process, without the runtime."""
    models = [Model() for _ in range(ranks)]
    optimizers, center = list(map(make_optimizer, models)), flatten(models[0])
    outer = torch.optim.SGD(
        [center], **{"lr": 0.7, "momentum": 0.9, "nesterov": True} if name == "diLoCo" else {"lr": 1}
    )
    residuals = torch.zeros(ranks, len(center))
    for step in range(STEPS):
        for rank, model in enumerate(models):
            model.zero_grad()
            (model(step, rank, 0) + model(step, rank, 1)).backward()
        if name == "topK":
            compress_top_k(models, residuals)
        for model, optimizer in zip(models, optimizers, strict=True):
            clip_grad_norm_(model.parameters(), MAX_NORM)
            optimizer.step()
        if (step + 1) % EVERY == 0:
            center.grad = center - sum(map(flatten, models)) / ranks
            outer.step()
            for model in models:
                vector_to_parameters(center.clone(), model.parameters())
            if name == "modelAveraging":
                average_momentum(optimizers)
    return sum(map(flatten, models)) / ranks


def average_momentum(optimizers):
    for states in zip(*(optimizer.state.values() for optimizer in optimizers), strict=True):
        mean = sum(state["momentum_buffer"] for state in states) / len(states)
        for state in states:
            state["momentum_buffer"] = mean.clone()


def check_formulas(join_group):
    group, _ = join_group()
    for name in ("topK", "modelAveraging", "diLoCo"):
        loop = Loop(group, CONFIGS[name])
        with loop.apply():
            weights = loop.train()
        torch.testing.assert_close(weights, simulate(name, group.world_size))
        assert (group.all_gather_tensor(weights) == weights).all(), name
        plain = 2 * 2 * weights.nbytes / 3
        sent = {
            "topK": 2 * 8 * math.ceil(RATIO * len(weights)),
            "modelAveraging": plain * 5 / 8,
            "diLoCo": plain * 3 / 8,
        }
        report = loop.strategy.describe()
        found = report.sent_bytes_per_step, report.saved_bytes_per_step
        assert found == pytest.approx((sent[name], plain - sent[name]), abs=5), name


def test_methods_match_their_formulas():
    run_on_ranks(3, check_formulas)


def check_restore(join_group):
    group, _ = join_group()
    cases = [*product(CONFIGS, (False, True), [0]), *product(["powerSGD"], [False], (2, 4, 6))]
    for name, has_unused, warmup_steps in cases:
        old, new = (Loop(group, CONFIGS[name], has_unused=has_unused, warmup_steps=warmup_steps) for _ in range(2))
        with old.apply():
            old.train(end=4)
            saved = copy.deepcopy([old.model.state_dict(), old.optimizer.state_dict(), old.strategy.read()])
            expected = old.train(4)
        with new.apply():
            new.model.load_state_dict(saved[0])
            new.optimizer.load_state_dict(saved[1])
            new.strategy.write(saved[2])
            assert torch.equal(new.train(4), expected), (name, has_unused)
        assert (group.all_gather_tensor(expected) == expected).all(), (name, has_unused)


def test_restore_does_not_depend_on_buckets():
    run_on_ranks(2, check_restore)


def check_warmup(join_group):
    group, _ = join_group()
    plain, compressed = (Loop(group, CONFIGS["powerSGD"], warmup_steps=3) for _ in range(2))
    expected = []
    for step in range(4):
        plain.update(step)
        expected.append(flatten(plain.model))
    with compressed.apply():
        assert torch.equal(compressed.train(end=3), expected[2])
        assert compressed.strategy.describe().saved_bytes_per_step == 0
        assert not torch.allclose(compressed.train(3, 4), expected[3], atol=1e-5)


def test_power_sgd_begins_as_plain_ddp():
    run_on_ranks(2, check_warmup)


def check_overflow(join_group):
    group, _ = join_group()
    for name, config in CONFIGS.items():
        plain, scaled = Loop(group, config), Loop(group, config, is_scaled=True)
        with plain.apply():
            expected = plain.train()
        with scaled.apply():
            before = scaled.train(end=4)
            scaled.update(4, factor=math.inf if group.rank else 1.0)
            assert torch.equal(flatten(scaled.model), before), name
            assert torch.allclose(scaled.train(4), expected, atol=1e-5), name


def test_overflow_on_one_rank_leaves_no_trace():
    run_on_ranks(2, check_overflow)


def check_unused_residual(join_group):
    loop = Loop(join_group()[0], CONFIGS["powerSGD"], has_unused=True)
    residuals = []
    with loop.apply():
        for step in range(3):
            loop.train(step, step + 1)
            residuals.append(loop.strategy.read()["exchanges"][0]["residual"]["optional.weight"].clone())
    assert not torch.equal(*residuals[:2]) and torch.equal(*residuals[1:])


def test_unused_parameter_keeps_its_residual():
    run_on_ranks(2, check_unused_residual)


def check_later_calls(join_group):
    group, _ = join_group()
    loop = Loop(group, CONFIGS["modelAveraging"])
    for _ in range(2):
        with loop.apply():
            loop.train()
    loop.update(0)
    gradient = loop.model.module.last.bias.grad
    assert (group.all_gather_tensor(gradient) == gradient).all()


def test_wrapper_averages_gradients_after_its_calls():
    run_on_ranks(2, check_later_calls)


def check_refusals(join_group):
    group, _ = join_group()
    changes = {
        "hook of its own .fp16_compress_hook": lambda loop: loop.model.register_comm_hook(None, fp16_compress_hook),
        "not wrapped": lambda loop: setattr(loop, "model", loop.model.module),
        "as ZeRO does": lambda loop: setattr(
            loop, "optimizer", ZeroRedundancyOptimizer(loop.model.parameters(), torch.optim.SGD)
        ),
        "never be averaged": lambda loop: loop.optimizer.add_param_group({"params": [nn.Parameter(torch.ones(1))]}),
    }
    for message, change in changes.items():
        loop = Loop(group, CONFIGS["diLoCo"])
        change(loop)
        with loop.apply(), pytest.raises(StrategyError, match=message):
            loop.model(0, group.rank).backward()
            loop.optimizer.step()
        assert torch.equal(flatten(loop.model), flatten(Model()))
    loop = Loop(group, CONFIGS["topK"])
    with loop.apply(), pytest.raises(StrategyError, match="have not passed through"):
        loop.model.module(0, group.rank).backward()
        loop.optimizer.step()
        loop.strategy.end_step()


def test_unfit_programs_are_refused():
    run_on_ranks(2, check_refusals)
