"""Trains the common model in a DDP loop without checkpoint code."""

import torch
import torch.distributed as dist
from common import BATCH_SIZE, EPOCHS, create_model_and_rows, fail_if_asked, report_weights
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
net, rows = create_model_and_rows()
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
loader = DataLoader(rows, BATCH_SIZE, sampler=DistributedSampler(rows))
step = 0
for epoch in range(EPOCHS):
    loader.sampler.set_epoch(epoch)
    for batch in loader:
        step += 1
        fail_if_asked(step)
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
    scheduler.step()
report_weights(net)
dist.destroy_process_group()
