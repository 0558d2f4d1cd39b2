"""A loop of three epochs with state that the attributes of the script's own objects do not show."""

import argparse
import contextlib
import hashlib
import itertools
import operator
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist
from flat_library import NoisyShift
from planned_faults import reach
from torch import nn
from torch.utils.data import DataLoader
from tqdm import tqdm


class Signum(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})
        self.update = self._update

    def _update(self, parameter):
        momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
        parameter.sub_(momentum.lerp_(parameter.grad, 0.1).sign(), alpha=0.01)

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            self.update(parameter)


class Meter:
    def __init__(self, bar):
        self.bar, self.total = bar, 0.0


take = operator.methodcaller("__next__")


def compute_errors(inputs):
    return (model(inputs) - inputs.sin()).square().mean(1)


def train(optimizer, compute=compute_errors):
    loader, step, scheduler, stack = DataLoader(rows, 4), 0, None, contextlib.ExitStack()
    for epoch in range(3):
        if epoch == 1 and case == "second_optimizer":
            optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
        if epoch == 1 and case == "second_hook":
            stack.enter_context(layers[0].weight.register_hook(lambda gradient: gradient.tril()))
        if epoch == 1 and case == "second_phase":
            optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda count: 0.9**count)
            layers[0].weight.register_hook(lambda gradient: gradient / 2)
            handle = layers[0].bias.register_hook(torch.sign)
            _unread = [layers[0].register_forward_hook(lambda _, __, output: output * 0.9)]
        for batch in loader:
            step += 1
            reach(step)
            compute(batch).mean().backward()
            if optimizer is not None:
                optimizer.step()
                optimizer.zero_grad()
            if scheduler is not None:
                scheduler.step()
                if step == 3 * len(loader) - 2:
                    handle.remove()


def train_on_file(optimizer):
    """Read the batches from an open file, and count in a long list, in a loop that has a meter with a progress bar."""
    with tempfile.NamedTemporaryFile() as written, Path(written.name).open("rb") as file:
        Path(written.name).write_bytes(torch.randn(84, 3).numpy().tobytes())
        records, numbers = [{"uses": 1} for _ in range(300)], itertools.count(1)
        for _ in range(3):
            meter = Meter(tqdm(range(7), disable=True))
            for _ in meter.bar:
                reach(take(numbers))
                errors = compute_errors(torch.frombuffer(bytearray(file.read(48)), dtype=torch.float32).view(4, 3))
                records[-1]["uses"] += 1
                meter.total += errors.mean().item()
                (errors.mean() * meter.total / records[-1]["uses"]).backward()
                optimizer.step()
                optimizer.zero_grad()


def build_replay():
    from torchrl.data import LazyTensorStorage, PrioritizedSampler, ReplayBuffer

    sampler, generator = PrioritizedSampler(64, 0.7, 0.5), torch.Generator().manual_seed(rank)
    buffer = ReplayBuffer(storage=LazyTensorStorage(64), sampler=sampler, batch_size=4, generator=generator)
    if rank:  # The other rank's buffer creates its storage in the first step.
        buffer.extend(rows)

    def compute(batch):
        buffer.extend(batch)
        inputs, info = buffer.sample(return_info=True)
        errors = compute_errors(inputs)
        buffer.update_priority(info["index"], errors.detach())
        return errors

    return compute


def build_simulator():
    import gymnasium

    environment = gymnasium.wrappers.RecordEpisodeStatistics(gymnasium.make("Pendulum-v1", max_episode_steps=6))
    environment.reset(seed=rank)
    environment.action_space.seed(rank)

    def compute(batch):
        seen, _, _, is_over, _ = environment.step(environment.action_space.sample())
        if is_over:
            environment.reset()
        return compute_errors(batch + torch.tensor(seen))

    return compute


def build_optimizer():
    if case == "periodic_averaging":
        from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
        from torch.distributed.optim import PostLocalSGDOptimizer

        return PostLocalSGDOptimizer(torch.optim.AdamW(model.parameters(), 0.02), PeriodicModelAverager(period=4))
    if updates_in_backward:
        from torch.distributed.optim import _apply_optimizer_in_backward

        _apply_optimizer_in_backward(torch.optim.Adagrad, layers[0].parameters(), {"lr": 0.1})
        return Signum(layers[2:].parameters()) if case == "library_state" else None
    return torch.optim.AdamW(model.parameters(), 0.02)


parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("case")
case = parser.parse_args().case
updates_in_backward = case in ("library_state", "only_in_backward")
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = layers = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 3))
if case == "library_state":
    torch.compiler.set_stance("force_eager")  # Only the wrapper matters.
    layers.append(torch.compile(NoisyShift(), backend="eager"))
if case == "power_sgd":
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

    model = nn.parallel.DistributedDataParallel(layers)
    hook_state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=1)
    model.register_comm_hook(hook_state, powerSGD_hook.powerSGD_hook)
elif not updates_in_backward and case != "periodic_averaging":
    model = nn.parallel.DistributedDataParallel(layers)
torch.manual_seed(0 if updates_in_backward else rank)
rows = torch.randn(28, 3)
if case in ("simulator", "prioritized_replay"):
    train(build_optimizer(), build_simulator() if case == "simulator" else build_replay())
elif case == "open_file":
    train_on_file(build_optimizer())
else:
    train(build_optimizer())
digest = hashlib.sha256(str([parameter.tolist() for parameter in model.parameters()]).encode()).hexdigest()
print(f"final rank={rank} world=2 step=0 digest={digest}\n", end="", flush=True)
dist.barrier()
dist.destroy_process_group()
