"""A plain DistributedDataParallel loop without checkpoint code. `resumeLoops` lets it survive any failure."""

import argparse
import hashlib
import os

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--epochs", type=int, default=100)
parser.add_argument("--batch-size", type=int, default=32, help="images per step on each rank")
parser.add_argument("--lr", type=float, default=0.002)
args = parser.parse_args()

digits = load_digits()
images, labels = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
is_test = torch.arange(len(labels)) % 5 == 0
dataset = TensorDataset(images[~is_test], labels[~is_test])

torch.manual_seed(0)
device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")
if device.type == "cuda":
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
model = nn.Sequential(
    nn.Linear(64, 256), nn.ReLU(), nn.Dropout(0.2), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10)
).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=args.epochs)
ddp = DistributedDataParallel(model)
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=args.batch_size, sampler=sampler)

for epoch in range(args.epochs):
    sampler.set_epoch(epoch)
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss = functional.cross_entropy(ddp(inputs.to(device)), targets.to(device))
        loss.backward()
        optimizer.step()
    scheduler.step()

with torch.no_grad():
    predictions = model.eval()(images[is_test].to(device)).argmax(dim=1).cpu()
weights = b"".join(parameter.detach().cpu().numpy().tobytes() for parameter in model.parameters())
accuracy = (predictions == labels[is_test]).float().mean()
print(f"test accuracy {accuracy:.3f}, weights sha256:{hashlib.sha256(weights).hexdigest()}")
dist.destroy_process_group()
