"""A Trainer or a loop with a typo that shows at step 23. Tests correct and change it by replacing parts of its text."""

import hashlib
import sys

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 8
RATE = 0.01
SCALE = torch.tensor(1.0)
STEPS = 40


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, WIDTH), nn.Tanh(), nn.Dropout(0.1), nn.Linear(WIDTH, 1))

    def forward(self, inputs, labels):
        return {"loss": SCALE * nn.functional.mse_loss(self.layers(inputs), labels)}


def report(step, optimizer):
    if step == 23:
        print("rate", optimizer.param_gruops[0]["lr"], "scale", float(SCALE))


def use_trainer(model, rows):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Reporter(TrainerCallback):
        def on_step_end(self, args, state, control, optimizer, **_):
            report(state.global_step, optimizer)

    arguments = TrainingArguments(
        "out", max_steps=STEPS, learning_rate=RATE, lr_scheduler_type="constant", save_strategy="no",
        per_device_train_batch_size=2, use_cpu=True, report_to=[], disable_tqdm=True,
    )  # fmt: skip
    Trainer(model, arguments, train_dataset=rows, callbacks=[Reporter()]).train()


def use_loop(model, rows):
    dist.init_process_group("gloo")
    wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(wrapped.parameters(), RATE)
    for step in range(1, STEPS + 1):
        optimizer.zero_grad()
        wrapped(**rows[2 * step + dist.get_rank()])["loss"].backward()
        optimizer.step()
        report(step, optimizer)


torch.manual_seed(0)
model = Model()
rows = [{"inputs": row, "labels": row[:1]} for row in torch.randn(256, 4)]
if sys.argv[1] == "trainer":
    use_trainer(model, rows)
else:
    use_loop(model, rows)
digest = hashlib.sha256(nn.utils.parameters_to_vector(model.parameters()).detach().numpy().tobytes()).hexdigest()
sys.stdout.write(f"final rank={dist.get_rank()} world={dist.get_world_size()} step={STEPS} digest={digest[:16]}\n")
dist.destroy_process_group()
