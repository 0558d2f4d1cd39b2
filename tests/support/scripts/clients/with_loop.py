"""Trains the common model in a DDP loop without checkpoint code."""

import torch
import torch.distributed as dist
from common import BATCH_SIZE, EPOCHS, create_model_and_rows, print_digest
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
net, rows = create_model_and_rows()
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.layers.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)
loader = DataLoader(rows, BATCH_SIZE, sampler=DistributedSampler(rows))
torch.manual_seed(1 + dist.get_rank())
for epoch in range(EPOCHS):
    loader.sampler.set_epoch(epoch)
    for batch in loader:
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
    scheduler.step()
print_digest(net)
dist.destroy_process_group()
