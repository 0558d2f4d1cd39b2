"""Trains the common model inside `protect`."""

import torch
import torch.distributed as dist
from common import BATCH_SIZE, EPOCHS, create_model_and_rows, report_weights
from torch.utils.data import DataLoader, DistributedSampler

from disttrain_runtime import protect

dist.init_process_group("gloo")
net, rows = create_model_and_rows()
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
loader = DataLoader(rows, BATCH_SIZE, sampler=DistributedSampler(rows))
with protect(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader) as session:
    for epoch in range(session.epoch, EPOCHS):
        loader.sampler.set_epoch(epoch)
        for batch in loader:
            optimizer.zero_grad()
            loss = model(**batch)["loss"]
            loss.backward()
            optimizer.step()
            session.end_step(loss)
        scheduler.step()
report_weights(net)
dist.destroy_process_group()
