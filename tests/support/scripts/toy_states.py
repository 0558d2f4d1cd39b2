"""The toy framework with one kind of unusual state. It starts much faster than a real framework."""

import argparse
import hashlib
import itertools

import torch
import torch.distributed as dist
import toy_integration as toy
from planned_faults import count_restarts, reach


class Client(toy.ToyClient):
    def capture(self):
        if case == "no_memory":
            raise MemoryError
        return super().capture()


class Trainer(toy.ToyTrainer):
    def compute_gradients(self, step):
        self.step = step
        if case == "other_rate":
            self.optimizer.param_groups[0]["lr"] = 1e-3 / (1 + count_restarts())
        if case == "own_state":
            self.model.queue.add_(torch.rand(()))
            self.model[1].p = float(self.model.queue[-1]) % 0.5
        reach(step)
        return super().compute_gradients(step)


def after_update(optimizer, *_):
    weight = model[0].weight
    if rank == 1 and case == "drift" and trainer.step >= 11:
        weight.data[0, 0] += 0.1
    if case == "own_state":
        weight.data.add_(torch.randn_like(weight), alpha=0.01)
    if case == "iterator":
        weight.data.mul_(1 - 0.01 / next(optimizer.state[weight].setdefault("decay", itertools.count(1))))


parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("case")
case = parser.parse_args().case
toy.ToyClient = Client
toy.install()
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank if case == "own_state" else 0)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1))
if case == "own_state":
    model.queue = torch.zeros(1_000_000)
torch.manual_seed(rank)
trainer = Trainer(model, torch.optim.Adam(model.parameters()), toy.get_batch, steps=22)
trainer.optimizer.register_step_post_hook(after_update)
trainer.fit()
digest = hashlib.sha256(str([parameter.tolist() for parameter in model.parameters()]).encode()).hexdigest()
print(f"final rank={rank} world={dist.get_world_size()} step=22 digest={digest}\n", end="", flush=True)
dist.destroy_process_group()
