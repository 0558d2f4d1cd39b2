"""A plain DistributedDataParallel loop that survives the loss of a rank. Lines marked `disttrain` are the additions."""

import argparse
import hashlib
import os

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from disttrain_runtime import TrainingContext  # disttrain

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--epochs", type=int, default=100)
parser.add_argument("--batch-size", type=int, default=32, help="images per step on each rank")
parser.add_argument("--lr", type=float, default=0.002)
parser.add_argument("--checkpoints", help="a directory for checkpoints; in a job, spec.checkpoint takes its place")
args = parser.parse_args()

digits = load_digits()
images, labels = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
is_test = torch.arange(len(labels)) % 5 == 0
dataset = TensorDataset(images[~is_test], labels[~is_test])

torch.manual_seed(0)
device = torch.device(f"cuda:{os.environ.get('LOCAL_RANK', 0)}" if torch.cuda.is_available() else "cpu")
model = nn.Sequential(
    nn.Linear(64, 256), nn.ReLU(), nn.Dropout(0.2), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10)
).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=args.epochs)


def train(ctx: TrainingContext) -> None:  # disttrain
    """Train to the last epoch. After a rank fails, this is called again in a new process group."""
    print(f"rank {ctx.rank} (pid {os.getpid()}) starts at step {ctx.completed_steps}", flush=True)  # disttrain
    ddp = ctx.ddp(model)  # disttrain
    loader = DataLoader(dataset, batch_size=args.batch_size, sampler=DistributedSampler(dataset))
    for _epoch in ctx.epochs(args.epochs):  # disttrain
        for inputs, targets in ctx.batches(loader):  # disttrain
            with ctx.step():  # disttrain
                optimizer.zero_grad()
                loss = functional.cross_entropy(ddp(inputs.to(device)), targets.to(device))
                loss.backward()
                optimizer.step()
                ctx.log(loss)  # disttrain
        scheduler.step()


state = {"model": model, "optimizer": optimizer, "scheduler": scheduler}  # disttrain
TrainingContext(state, checkpoint_dir=args.checkpoints).run(train)  # disttrain

with torch.no_grad():
    predictions = model.eval()(images[is_test].to(device)).argmax(dim=1).cpu()
weights = b"".join(parameter.detach().cpu().numpy().tobytes() for parameter in model.parameters())
accuracy = (predictions == labels[is_test]).float().mean()
print(f"test accuracy {accuracy:.3f}, weights sha256:{hashlib.sha256(weights).hexdigest()}")
