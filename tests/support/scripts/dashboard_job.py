"""A loop that a test controls with files in the job's directory. Its texts contain HTML.

With the file `fail`, rank 1 raises an error once. With the file `finish`, the remaining steps run without a pause.
"""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from disttrain_runtime import log_metrics

HTML = "<img src=x onerror=alert(1)>"
job_dir = Path(os.environ["DISTTRAIN_JOB_DIR"])
dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.005)
batches = list(torch.randn(100, 16, 8))


def train():
    print(f"\x1b[31mrank {dist.get_rank()} prints {HTML}\x1b[0m", flush=True)
    for _ in range(10):
        for inputs in batches:
            if dist.get_rank() == 1 and (job_dir / "fail").exists():
                (job_dir / "fail").unlink()
                raise ValueError(f"bad batch {HTML}")
            optimizer.zero_grad()
            loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
            loss.backward()
            optimizer.step()
            log_metrics(loss=loss, **{HTML: loss / 2})
            time.sleep(0 if (job_dir / "finish").exists() else 0.25)


train()
dist.destroy_process_group()
