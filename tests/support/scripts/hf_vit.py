"""Fine-tunes the last block of a pretrained ViT on small images. Imports nothing of disttrain; deterministic on a CPU.

    torchrun --nproc-per-node 2 hf_vit.py --model FOLDER --output-dir OUT

The model's weights have other names on disk than in memory.
"""

import argparse
import hashlib
import os
import time

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments, ViTForImageClassification, set_seed


class Pause(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        print(f"{state.global_step} steps are done\n", end="", flush=True)
        time.sleep(float(os.environ.get("PAUSE", "0")))


parser = argparse.ArgumentParser()
parser.add_argument("--model", required=True)
parser.add_argument("--output-dir", default="out")
options = parser.parse_args()
torch.set_num_threads(1)
set_seed(0)
model = ViTForImageClassification.from_pretrained(options.model, image_size=32, ignore_mismatched_sizes=True)
for parameter in list(model.parameters())[:-20]:
    parameter.requires_grad_(False)
rows = [{"pixel_values": torch.randn(3, 32, 32), "labels": index % 4} for index in range(16)]
arguments = TrainingArguments(
    options.output_dir, max_steps=10, per_device_train_batch_size=1, learning_rate=1e-3, save_strategy="no",
    use_cpu=True, disable_tqdm=True, report_to=[],
)  # fmt: skip
trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[Pause()])
trainer.train()
digest = hashlib.sha256()
for value in model.state_dict().values():
    digest.update(value.numpy().tobytes())
result = f"world={arguments.world_size} step={trainer.state.global_step} digest={digest.hexdigest()[:16]}"
print(f"final rank={arguments.process_index} {result}\n", end="", flush=True)
