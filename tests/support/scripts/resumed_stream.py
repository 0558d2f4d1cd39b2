"""A loop over an endless, packed stream. It saves the state of its loader every ten steps, and resumes from that."""

import argparse
import hashlib
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torchdata.stateful_dataloader import StatefulDataLoader

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path, required=True)
parser.add_argument("--fault", type=int)
args = parser.parse_args()
RANK = int(os.environ["RANK"])


class Packed(torch.utils.data.IterableDataset):
    def __init__(self):
        self.documents, self.tokens = 0, []

    def __iter__(self):
        while True:
            if len(self.tokens) < 8:
                self.documents += 1
                self.tokens += [100 * self.documents + RANK + index for index in range(29)]
            row, self.tokens = self.tokens[:8], self.tokens[8:]
            yield torch.tensor(row).sin()

    def state_dict(self):
        return {"documents": self.documents, "tokens": list(self.tokens)}

    def load_state_dict(self, state):
        vars(self).update(state)


dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
loader = StatefulDataLoader(Packed(), batch_size=2)
args.output_dir.mkdir(parents=True, exist_ok=True)
file, step = args.output_dir / f"{RANK}.pt", 0
if file.exists():
    step, *states = torch.load(file)
    for owner, state in zip((model, optimizer, loader), states, strict=True):
        owner.load_state_dict(state)
batches = iter(loader)
while step < 24:
    step += 1
    batch = next(batches)
    if (RANK, step, os.environ["TORCHELASTIC_RESTART_COUNT"]) == (1, args.fault, "0"):
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    (model(batch) - batch).square().mean().backward()
    optimizer.step()
    if step % 10 == 0:
        torch.save([step, model.state_dict(), optimizer.state_dict(), loader.state_dict()], file)
digest = hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest()[:16]
print(f"final rank={RANK} world=2 step={step} digest={digest}\n", end="", flush=True)
dist.destroy_process_group()
