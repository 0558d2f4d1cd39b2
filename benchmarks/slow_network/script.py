"""A GPT-2 learns Python's help texts with Hugging Face Trainer. The script imports nothing of disttrain.

Rank 0 writes the time of each step and the held-out losses to `result.json`. The losses are computed after training,
from copies of the weights, because a pause for an evaluation would give transfers in the background free time.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
import psutil
import torch
import transformers
from torch.nn.utils import parameters_to_vector, vector_to_parameters

LENGTH = 64
COPY_EVERY_STEPS = 20


class Recorder(transformers.TrainerCallback):
    """Records when each step begins, and with which weights."""

    def on_step_begin(self, args, state, control, **_):
        if state.is_world_process_zero:
            print(time.monotonic(), file=times)
            if state.global_step % COPY_EVERY_STEPS == 0:
                weights = parameters_to_vector(model.parameters()).detach().numpy()
                weights.tofile(options.folder / f"{state.global_step}.weights")


@torch.no_grad()
def evaluate() -> float:
    """Return the held-out loss."""
    return torch.stack([model.eval()(batch, labels=batch).loss for batch in held_out.split(20)]).mean().item()


parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--seed", type=int, required=True)
options = parser.parse_args()

transformers.set_seed(options.seed)
text = "".join(topics.values())
tokens = list(text.encode())
sizes = {"vocab_size": 256, "n_positions": LENGTH, "n_embd": 128, "n_layer": 2, "n_head": 4}
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
held_out_rows, settings = 200, {"learning_rate": 2e-3, "warmup_steps": 20, "per_device_train_batch_size": 4}
rows = torch.tensor(tokens).split(LENGTH)[:-1]
held_out = torch.stack(rows[-held_out_rows:])
arguments = transformers.TrainingArguments(
    str(options.folder / "out"), max_steps=options.steps, seed=options.seed, save_strategy="no", use_cpu=True,
    ddp_find_unused_parameters=False, ddp_bucket_cap_mb=100, report_to=[], disable_tqdm=True, **settings,
)  # fmt: skip
trainer = transformers.Trainer(
    model,
    arguments,
    train_dataset=[{"input_ids": ids, "labels": ids} for ids in rows[:-held_out_rows]],
    callbacks=[Recorder()],
)
with (options.folder / "times").open("a") as times:
    start = time.monotonic()
    trainer.train()
    end = time.monotonic()
if trainer.is_world_process_zero():
    sent_bytes = psutil.net_io_counters(pernic=True)["lo"].bytes_sent
    moments = [*map(float, (options.folder / "times").read_text().split()), end]
    losses = {options.steps: evaluate()}
    for file in options.folder.glob("*.weights"):
        vector_to_parameters(torch.from_numpy(np.fromfile(file, np.float32)), model.parameters())
        losses[int(file.stem)] = evaluate()
    result = {"start": start, "moments": moments, "losses": sorted(losses.items()), "sent_bytes": sent_bytes}
    (options.folder / "result.json").write_text(json.dumps(result))
