"""The state in and around an FSDP2 model reaches a new process or is named."""

from __future__ import annotations

import copy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.saving.save import write_directly
from disttrain_runtime.recovery.state.dtensors import clone_state
from disttrain_runtime.recovery.tracking.records import CheckedState
from disttrain_runtime.recovery.tracking.roots import StateRoots
from support.harness.gloo_group import run_on_ranks
from support.packing import pack_checked

pytestmark = pytest.mark.torch
CPU = torch.device("cpu")


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3))
        self.head = nn.Linear(3, 1)  # The shards of rank 1 are empty.
        self.calls = 0
        mesh = init_device_mesh("cpu", (2,))
        fully_shard(self.body, mesh=mesh)
        fully_shard(self, mesh=mesh)

    def forward(self, x, fault=""):
        self.calls += 1
        hidden = self.body(x)
        if fault == "view":
            self.view = self.head.weight.detach()
        return self.head(hidden).square().sum() / self.calls


class Averages:
    def __init__(self, weights):
        self.in_place = [weight.detach().clone() for weight in weights]
        self.replaced = [weight.detach().clone() for weight in weights]
        self.aliases = []
        self.teacher = Net().requires_grad_(False)

    def update(self, weights):
        self.aliases = self.aliases or [weight.detach() for weight in weights]
        self.replaced = [0.5 * average + weight for average, weight in zip(self.replaced, self.aliases, strict=True)]
        for average, weight in zip(self.in_place, self.aliases, strict=True):
            average.lerp_(weight, 0.5)


class Loop:
    def __init__(self):
        torch.manual_seed(0)
        self.rank = dist.get_rank()
        self.batch = torch.randn(2, 8, 4)[self.rank]
        self.model = Net()
        self.weights = list(self.model.parameters())
        self.optimizer = torch.optim.Adam(self.weights, 0.1)
        self.averages = Averages(self.weights)
        self.checks = RecoveryChecks(self, require_exact=False)
        self.state = CheckedState(CPU, "uid", self.checks)
        self.roots = StateRoots(
            models={"model": self.model},
            objects={"averages": self.averages},
            get_optimizers=lambda: [self.optimizer],
            is_sharded=True,
        )
        self.state.track(self.roots, 2)

    def train(self, steps, fault=""):
        for _ in range(steps):
            self.optimizer.zero_grad()
            (self.model(self.batch, fault) * self.averages.teacher(self.batch)).backward()
            self.optimizer.step()
            self.averages.update(self.weights)
            pack_checked(self.state)
        return self

    def evaluate(self):
        with torch.no_grad():
            self.model.eval()(self.batch)
        assert not isinstance(self.model.head.weight, DTensor)

    def read(self):
        shards = [t.to_local() for t in (*self.weights, *self.averages.in_place, *self.averages.replaced)]
        values = [t.tolist() for t in (*shards, *self.model.buffers(), *self.averages.teacher.buffers())]
        return values, self.model.calls, self.model.training, self.averages.teacher.calls

    def create_replacement(self):
        new = Loop()
        for target, weight in zip(new.weights, self.weights, strict=True):
            target.detach().copy_(weight.detach())
        new.optimizer.load_state_dict(copy.deepcopy(self.optimizer.state_dict()))
        return new

    def report_recovery(self, report):
        self.report = report

    def list_problems(self):
        self.checks.set_restored_step(1)
        self.checks.publish(SoloGroup(0, 1, CPU))
        return [*self.report.not_restored, *self.report.unchecked]


def carry(join_group, folder):
    group, _ = join_group()
    old = Loop().train(3)
    old.evaluate()
    old.model.train()
    write_directly(folder, old.state.prepare_save(group)())
    group.barrier()
    from_memory, from_checkpoint, from_other_rank = (old.create_replacement() for _ in range(3))
    from_memory.state.load(clone_state(pack_checked(old.state)[0]), is_resized=False, can_refuse=True)
    from_checkpoint.state.confirm_checkpoint(folder, group.rank, is_resized=False)
    expected = old.train(2).read()
    for new in (from_memory, from_checkpoint):
        assert not new.list_problems(), new.report
        assert new.train(2).read() == expected

    from_other_rank.state.track(from_other_rank.roots, 4)
    initial = from_other_rank.averages.in_place[0].to_local().clone()
    from_other_rank.state.confirm_checkpoint(folder, 1 - group.rank, is_resized=True)
    assert "averages.in_place[0]" in from_other_rank.list_problems()[0]
    assert from_other_rank.averages.in_place[0].to_local().equal(initial)
    assert from_other_rank.averages.replaced[0].to_local().equal(initial)

    old.averages.norm = old.weights[0].detach().norm()
    problems = pack_checked(old.train(1, "view").state)[0]["record"]["export"]["not_restored"]
    assert [problem.split()[0] for problem in problems[:2]] == ["averages.norm", "model.view"], problems


def test_shards_are_carried_or_named(tmp_path):
    run_on_ranks(2, carry, tmp_path)
