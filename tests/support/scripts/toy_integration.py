"""A toy framework, its integration and a script that uses them. docs/development/extending.md shows the client."""

import hashlib

import torch
import torch.distributed as dist

from disttrain_runtime.checkpoint.framework.calls import CallIdentity, hash_description
from disttrain_runtime.recovery.client import Capture, SaveReason, SessionClient, TrainingCall
from disttrain_runtime.recovery.restore import script_group
from disttrain_runtime.recovery.saving.save import read_state_file, write_state_file
from disttrain_runtime.recovery.session import TrainingSession, connect_for_training
from disttrain_runtime.recovery.state.rank_state import capture_rng, from_bytes, restore_rng, to_bytes
from disttrain_runtime.recovery.tracking.roots import StateRoots


class ToyTrainer:
    def __init__(self, model, optimizer, get_batch, steps):
        self.model = model
        self.optimizer = optimizer
        self.get_batch = get_batch
        self.steps = steps

    def compute_gradients(self, step):
        inputs, targets = self.get_batch(step)
        self.optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(self.model(inputs), targets)
        (loss / dist.get_world_size()).backward()
        for parameter in self.model.parameters():
            dist.all_reduce(parameter.grad)
        return loss.detach()

    def fit(self):
        for step in range(self.steps):
            self.compute_gradients(step)
            self.optimizer.step()


class ToyClient(SessionClient):
    def __init__(self, trainer, session):
        self.trainer = trainer
        self.session = session

    def train(self, start):
        trainer = self.trainer
        session = self.session
        session.track_state(StateRoots(models={"model": trainer.model}, get_optimizers=lambda: [trainer.optimizer]))
        session.restore()
        for step in range(start.step + 1, trainer.steps + 1):
            session.begin_step()
            session.status.progress.add_loss(trainer.compute_gradients(step - 1), weight=1, step=step)
            trainer.optimizer.step()
            session.end_step(step)
            session.sync(is_last=step == trainer.steps)
        session.save(SaveReason.RESULT)

    def list_weights(self):
        return list(self.trainer.model.parameters())

    def capture(self):
        return Capture(position={}, state={"model": self.trainer.model.state_dict(), "rng": from_bytes(capture_rng())})

    def load_state_dict(self, state):
        self.trainer.model.load_state_dict(state["model"])
        restore_rng(to_bytes(state["rng"]))

    def save_files(self, draft):
        generators = [from_bytes(state) for state in self.session.group.gather_bytes(capture_rng())]
        if self.session.group.is_rank_zero:
            write_state_file(draft.path, {"model": self.trainer.model.state_dict(), "rng": generators})

    def load_files(self, directory):
        state = read_state_file(directory)
        self.load_state_dict({"model": state["model"], "rng": state["rng"][dist.get_rank()]})


def install():
    original = ToyTrainer.fit

    def fit(trainer):
        if connect_for_training(dist.get_world_size()) is None:
            return original(trainer)
        shapes = {name: list(value.shape) for name, value in trainer.model.state_dict().items()}
        settings = {"steps": str(trainer.steps)}
        identity = CallIdentity(framework="Toy", model=hash_description(shapes), settings=settings, output_dir="")
        session = TrainingSession(TrainingCall(identity=identity, device=torch.device("cpu"), saves_optimizers=False))
        session.status.set_position(total_steps=trainer.steps)
        client = ToyClient(trainer, session)
        with session.protect(client) as start:
            return client.train(start)

    ToyTrainer.fit = fit
    script_group.install()


def get_batch(step):
    inputs = torch.randn(16, 8, generator=torch.Generator().manual_seed(1000 * step + dist.get_rank()))
    return inputs, inputs.sum(1, keepdim=True)


if __name__ == "__main__":
    install()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1))
    torch.manual_seed(dist.get_rank())
    ToyTrainer(model, torch.optim.Adam(model.parameters()), get_batch, steps=20).fit()
    digest = hashlib.sha256(str([parameter.tolist() for parameter in model.parameters()]).encode()).hexdigest()
    print(f"final rank={dist.get_rank()} world={dist.get_world_size()} step=20 digest={digest} ", flush=True)
    dist.destroy_process_group()
