"""A Trainer with a large state, and with a typo that shows right after its save. Imports nothing of disttrain."""

import argparse
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from step_log import StepLogWriter
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments, set_seed

SAVED_STEP = 3
LAYERS = 4
SETTING = "logging_stpes"
"""The typo, which the benchmark corrects."""

parser = argparse.ArgumentParser()
parser.add_argument("--megabytes", type=int, required=True, help="the size of the weights and the optimizer state")
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--output-dir", type=Path, required=True)
options, _ = parser.parse_known_args()
step_log = StepLogWriter("/bench/steps.log")


class Reporter(TrainerCallback):
    """Has the typo, and writes the step log."""

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == SAVED_STEP:
            getattr(args, SETTING)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        step_log.write(state.global_step, dist.get_rank(), dist.get_world_size(), "", [0])
        control.should_save = state.global_step == options.steps == SAVED_STEP


# transformers may load the optimizer to "cpu:0", which torch rejects, so torchrun could never resume.
torch.serialization.register_package(11, lambda _: None, lambda data, device: data if device == "cpu:0" else None)
set_seed(0)
width = max(16, round((options.megabytes * 1e6 / 12 / (12 * LAYERS)) ** 0.5 / 16) * 16)
config = GPT2Config(
    vocab_size=64, n_positions=8, n_embd=width, n_layer=LAYERS, n_head=4, bos_token_id=0, eos_token_id=0
)
arguments = TrainingArguments(
    str(options.output_dir),
    max_steps=options.steps,
    per_device_train_batch_size=1,
    lr_scheduler_type="constant",
    save_strategy="no",
    use_cpu=True,
    ddp_find_unused_parameters=False,
    report_to=[],
    disable_tqdm=True,
)
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(0, 64, (64, 8))]
trainer = Trainer(GPT2LMHeadModel(config), arguments, train_dataset=rows, callbacks=[Reporter()])
saved = options.output_dir / f"checkpoint-{SAVED_STEP}"
trainer.train(resume_from_checkpoint=str(saved) if saved.exists() else None)
dist.destroy_process_group()
