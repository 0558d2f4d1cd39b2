"""A loop that loses one kind of state in a recovery, or that is merely noisy. See `planned_faults` for FAULTS.

hook: a gradient hook in an `ExitStack` from step 11 on. offset: a position that only the kernel keeps.
noise: other noise in each start.
spool: the files in the folders spool-RANK, which it removes. pruned: other parameters from step 11 on.
draws: that position decides how many random numbers a step draws.
timer, early-timer: rank 1 draws random numbers after each pause, behind the update or before the forward pass.
augmented, augmented-offset: a loader adds unseeded noise, without and with that position.
device: a restart has other kernels, which shift the batch.
With a second argument, the script saves to that file every 8 steps and resumes from it.
"""

import contextlib
import hashlib
import os
import random
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.utils.prune
from planned_faults import count_restarts, reach

kind, *save = sys.argv[1:]
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
inputs = torch.randn(2, 30, 4, 8)[rank]
layer = torch.nn.Linear(8, 1)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
file = os.open(__file__, os.O_RDONLY)
first = 0
started = previewed = time.monotonic()


def preview(step, when):
    global previewed
    if kind == when and rank == 1 and (step == 2 or previewed < started):
        previewed = time.monotonic()
        torch.rand(5)


class Noise:
    def __len__(self):
        return 30

    def __getitem__(self, index):
        return index, int.from_bytes(os.urandom(4)) / 2**42


noises = iter(torch.utils.data.DataLoader(Noise())) if kind.startswith("augmented") else None
if kind == "device" and count_restarts():
    torch.set_num_threads(torch.get_num_threads() + 1)
stack = contextlib.ExitStack()
if save and os.path.exists(save[0]):
    saved = torch.load(save[0])
    layer.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first = os.lseek(file, saved["step"], os.SEEK_SET)
    if kind == "hook" and first > 10:
        stack.enter_context(layer.weight.register_hook(torch.sign))

for step in range(first + 1, 31):
    preview(step, "early-timer")
    batch = inputs[step - 1]
    if kind.endswith("offset"):
        batch = inputs[os.lseek(file, 1, os.SEEK_CUR) - 1]
    elif kind == "draws":
        batch = torch.randn(os.lseek(file, 1, os.SEEK_CUR), 8)
    elif kind.endswith("timer"):
        batch = torch.randn(4, 8)
    elif kind == "device":
        batch = batch + 0.01 * count_restarts()
    elif kind == "spool":
        message = min(Path(f"spool-{rank}").iterdir())
        message.unlink()
        batch = batch + int(message.name) / 10
    elif kind == "noise":
        batch = batch * (1 + random.Random(f"{count_restarts()} {step}").random() / 10)
    elif kind == "hook" and step == 11:
        stack.enter_context(layer.weight.register_hook(torch.sign))
    elif kind == "pruned" and step == 11:
        torch.nn.utils.prune.l1_unstructured(layer, "weight", 0.5)
    if kind.startswith("augmented"):
        batch = batch + next(noises)[1].float()
    optimizer.zero_grad()
    (model(batch)[:, 0] - batch.sum(1)).square().mean().backward()
    optimizer.step()
    preview(step, "timer")
    if rank == 0:
        print(f"computed {step}", flush=True)
    if save and step % 8 == 0 and rank == 0:
        torch.save({"model": layer.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, save[0])
    reach(step)

digest = hashlib.sha256(layer.weight.detach().numpy().tobytes()).hexdigest()
os.write(1, f"final rank={rank} world=2 step=30 digest={digest}\n".encode())
dist.destroy_process_group()
