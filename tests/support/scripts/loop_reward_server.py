"""A DDP loop without checkpoint code that asks a server for a reward in each step.

In the first --failures starts, the server refuses connections once 12 steps are complete.
"""

import argparse
import hashlib
import os
import socket
import time

import torch
import torch.distributed as dist
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("--failures", type=int, default=0)
parser.add_argument("--own-error", action="store_true")
args = parser.parse_args()


def get_reward(step):
    time.sleep(float(os.environ.get("STEP_SECONDS", "0")))
    try:
        if step >= 12 and int(os.environ["TORCHELASTIC_RESTART_COUNT"]) < args.failures:
            with socket.socket() as closed:
                closed.bind(("127.0.0.1", 0))
                socket.create_connection(closed.getsockname())
    except OSError as error:
        if args.own_error:
            raise RuntimeError("the judge gave no score") from error
        raise
    return 1.0


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step in range(40):
    optimizer.zero_grad()
    (get_reward(step) * model(torch.randn(4, 8)).square().mean()).backward()
    optimizer.step()
digest = hashlib.sha256(model.module.weight.detach().numpy()).hexdigest()[:12]
print(f"final rank={dist.get_rank()} world={dist.get_world_size()} step=40 digest={digest}\n", end="", flush=True)
dist.destroy_process_group()
