"""Lightning's ModelParallelStrategy on CPU ranks. It trains for 20 steps and has no code to resume.

FAULTS lists INCARNATION:RANK:STEP:KIND. The fault happens in the forward pass after STEP steps. Its kind is `rank`,
`pod` or `drain`, and the rank `all` loses all pods.
"""

import argparse
import hashlib
import multiprocessing
import os
import signal
import time
from pathlib import Path

import lightning
import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader

multiprocessing.set_start_method("fork", force=True)  # The script has no `__main__` guard.

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path)
parser.add_argument("--tensor", type=int, default=1, help="The other dimension of the mesh has FSDP2.")
parser.add_argument("--one-file", action="store_true")
parser.add_argument("--manual", action="store_true", help="Keep gradients across steps, and evaluate after each.")
parser.add_argument("--loader-workers", type=int, default=0)
options = parser.parse_args()
RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def inject_fault(step):
    places = tuple(f"{os.environ.get('DISTTRAIN_INCARNATION')}:{who}:{step}:" for who in (RANK, "all"))
    for fault in (fault for fault in os.environ.get("FAULTS", "").split() if fault.startswith(places)):
        os.environ["FAULTS"] = ""
        if ":all:" in fault:
            while any(options.output_dir.parent.glob("checkpoints/*/.writing-*")):
                time.sleep(0.02)
            time.sleep(0.5)  # The step history reaches the volume in the background.
            torch.distributed.barrier()
        agent = int(os.environ["DISTTRAIN_HEARTBEAT_FILE"].split("/")[2])
        number = signal.SIGTERM if fault.endswith("drain") else signal.SIGKILL
        for pid in [os.getpid()] if fault.endswith("rank") else [agent, os.getpid()]:
            os.kill(pid, number)


class Average(lightning.Callback):
    def on_fit_start(self, trainer, model):
        self.weight = model.net[0].weight.detach().clone()

    def on_train_batch_end(self, trainer, model, *_):
        self.weight.lerp_(model.net.state_dict()["0.weight"], 0.1)

    def state_dict(self):
        return {"weight": self.weight}

    def load_state_dict(self, state):
        self.weight.copy_(state["weight"])


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 5))
        self.scale = nn.Parameter(torch.full((5,), 1 + RANK / 10))  # Nothing synchronizes it.
        self.unused = nn.Linear(2, 2)
        self.passes = 0
        self.automatic_optimization = not options.manual

    def configure_model(self):
        if options.tensor > 1:
            plan = {"0": ColwiseParallel(), "3": RowwiseParallel()}
            parallelize_module(self.net, self.device_mesh["tensor_parallel"], plan)
        if options.tensor < WORLD_SIZE:
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def forward(self, inputs):
        return nn.functional.cross_entropy(self.net(inputs) * self.scale, inputs[:, :5].argmax(1))

    def training_step(self, inputs, index):
        inject_fault(self.global_step)
        self.passes += 1
        loss = self(inputs) * (1 + self.passes % 3)
        if options.manual:
            if index % 3 == 0:
                self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
            with torch.no_grad():
                self(inputs)
            assert not isinstance(self.net[0].weight, DTensor), "the root is not gathered"
        return loss

    def validation_step(self, inputs, _):
        self.log("val_loss", self(inputs), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-2)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["options"] = options


lightning.seed_everything(0)
average = Average()
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy=ModelParallelStrategy(WORLD_SIZE // options.tensor, options.tensor, not options.one_file),
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    max_steps=20,
    accumulate_grad_batches=1 if options.manual else 2,
    callbacks=[average],
    default_root_dir=options.output_dir,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
model = Model()
data = torch.randn(80, 16)
trainer.fit(model, DataLoader(data, 4, shuffle=True, num_workers=options.loader_workers), DataLoader(data[:8], 4))
weights = [w.full_tensor() if isinstance(w, DTensor) else w for w in (*model.state_dict().values(), average.weight)]
digest = hashlib.sha256(b"".join(weight.numpy().tobytes() for weight in weights)).hexdigest()[:16]
result = f"step={trainer.global_step} digest={digest} wrapper={type(model.net).__name__}"
print(f"final rank={RANK} world={WORLD_SIZE} {result}\n", end="", flush=True)
