"""After each round, the hardest samples join a new `Subset`, and a new distribution gives the weights of the losses."""

import hashlib

import torch
import torch.distributed as dist
from planned_faults import reach
from torch import nn
from torch.distributions import Beta
from torch.utils.data import DataLoader, DistributedSampler, Subset, TensorDataset

dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(200, 4)
pool = TensorDataset(inputs, (inputs[:, 0] * inputs[:, 1] > 0).long())
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2)))
optimizer = torch.optim.AdamW(model.parameters(), 0.02)
labelled = Subset(pool, list(range(32)))
weighting = Beta(2.0, 2.0)
step = 0
for _ in range(3):
    sampler = DistributedSampler(labelled)
    loader = DataLoader(labelled, 8, sampler=sampler)
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for features, labels in loader:
            optimizer.zero_grad()
            (weighting.sample() * nn.functional.cross_entropy(model(features), labels)).backward()
            optimizer.step()
            step += 1
            reach(step)
    with torch.no_grad():
        confidence = model.module(inputs).softmax(1).max(1).values
    weighting = Beta(weighting.concentration1 + confidence.mean(), 2.0)
    confidence[labelled.indices] = 2
    labelled = Subset(pool, labelled.indices + confidence.topk(32, largest=False).indices.tolist())
digest = hashlib.sha256(repr([weight.tolist() for weight in model.parameters()]).encode()).hexdigest()[:12]
print(f"final rank={dist.get_rank()} world={dist.get_world_size()} step={step} digest={digest}\n", end="", flush=True)
dist.destroy_process_group()
