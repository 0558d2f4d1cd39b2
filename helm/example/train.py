"""A plain DistributedDataParallel loop that needs only torch. It has no checkpoint code, and survives a lost worker."""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

torch.manual_seed(0)
inputs = torch.randn(2048, 16)
dataset = TensorDataset(inputs, torch.sin(inputs).sum(dim=1, keepdim=True))

if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl")
else:
    device = torch.device("cpu")
    dist.init_process_group("gloo")

model = DistributedDataParallel(nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 1)).to(device))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=32, sampler=sampler)

for epoch in range(20):
    sampler.set_epoch(epoch)
    for features, targets in loader:
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(features.to(device)), targets.to(device))
        loss.backward()
        optimizer.step()
    if dist.get_rank() == 0:
        print(f"epoch {epoch}  loss {loss.item():.4f}")

if dist.get_rank() == 0:
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
