"""A healthy DDP loop with a mask, an infinite optimizer state, overflows of GradScaler and harmless NaN losses.

It saves and resumes by itself. NAN_STEP gives it real NaN weights, in the first incarnation unless ALWAYS is set.
From BAD_GRADIENT_STEP on, rank 1 has NaN gradients in the first incarnation. With FUSED, a skipped update is a step.
MASK_STEP adds an infinite weight in every incarnation, and delays NAN_STEP to the second one.
"""

import argparse
import hashlib
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path)
args = parser.parse_args()


class Net(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.mask = nn.Parameter(torch.tensor([0.0, 0.0, -torch.inf]))
        self.register_buffer("limits", torch.tensor([torch.inf, -torch.inf]))

    def forward(self, inputs):
        return (super().forward(inputs) + self.mask).softmax(1)


def strikes(step):
    is_armed = (
        os.environ.get("DISTTRAIN_INCARNATION") == ("2" if "MASK_STEP" in os.environ else "1") or "ALWAYS" in os.environ
    )
    return is_armed and os.environ.get("NAN_STEP") == str(step)


dist.init_process_group("gloo")
torch.manual_seed(0)
net = Net()
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.Adam(net.parameters(), 0.01, fused="FUSED" in os.environ)
scaler = torch.amp.GradScaler("cpu", backoff_factor=0.125)
args.output_dir.mkdir(exist_ok=True)
path = args.output_dir / "last.pt"
first = 1
if path.exists():
    saved = torch.load(path)
    net.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first = saved["step"] + 1
for step in range(first, 41):
    inputs = torch.randn(8, 4, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))
    loss = model(inputs)[:, 0].mean() * (1e38 if step == 5 else 1) + (torch.nan if step % 9 == 0 else 0)
    if step >= int(os.environ.get("BAD_GRADIENT_STEP", "99")) and os.environ["DISTTRAIN_INCARNATION"] == "1":
        loss = loss * (torch.nan if dist.get_rank() else 1)
    optimizer.zero_grad()
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.state[net.bias].setdefault("bound", torch.tensor(torch.inf))
    if os.environ.get("MASK_STEP") == str(step):
        net.bias.data[2] = -torch.inf
    if strikes(step):
        net.mask.data[0] = torch.nan
    if step % 5 == 0 and dist.get_rank() == 0:
        torch.save({"model": net.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, path)
digest = hashlib.sha256(repr(net.weight.tolist()).encode()).hexdigest()[:12]
print(f"final rank={dist.get_rank()} world=2 step=40 digest={digest}\n", end="", flush=True)
dist.destroy_process_group()
