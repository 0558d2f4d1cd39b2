"""A small Trainer script for the limits of a restart from memory. Deterministic on a CPU.

FAULTS in the environment lists kills as INCARNATION:RANK:PLACE. The places are `set-up` (after the process group has
formed) and a number (in the step after that many).
"""

import argparse
import hashlib
import os
import signal

import torch
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", default="out")
parser.add_argument("--buffer-megabytes", type=int, default=0)
options = parser.parse_args()


def inject(place):
    fault = f"{os.environ.get('DISTTRAIN_INCARNATION')}:{os.environ['RANK']}:{place}"
    if fault in os.environ.get("FAULTS", "").split():
        print(f"fault: {fault}\n", end="", flush=True)
        os.kill(os.getpid(), signal.SIGKILL)


class Faults(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        inject(state.global_step)


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 32), nn.Dropout(0.2), nn.Linear(32, 1))
        self.register_buffer("table", torch.ones(1 + options.buffer_megabytes * 2**18))

    def forward(self, inputs, labels):
        return {"loss": nn.functional.mse_loss(self.net(inputs)[:, 0], labels)}


torch.set_num_threads(1)
set_seed(0)
arguments = TrainingArguments(
    options.output_dir, max_steps=12, per_device_train_batch_size=4, learning_rate=0.01, save_strategy="no",
    use_cpu=True, ddp_broadcast_buffers=False, ddp_find_unused_parameters=False, disable_tqdm=True, report_to=[],
)  # fmt: skip
inject("set-up")
model = Regression()
rows = [{"inputs": row, "labels": row.sum()} for row in torch.randn(40, 8)]
trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[Faults()])
trainer.train()
digest = hashlib.sha256()
for tensor in model.state_dict().values():
    digest.update(tensor.numpy())
result = f"step={trainer.state.global_step} digest={digest.hexdigest()[:16]}"
print(f"final rank={arguments.process_index} world={arguments.world_size} {result}\n", end="", flush=True)
