"""Fine-tunes pretrained distilgpt2 with Trainer and AdamW, which is 1 GB of state. Imports nothing of disttrain."""

from __future__ import annotations

import os
import sys
import time
from typing import Any

import torch
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments


class StepLogger(TrainerCallback):
    """Prints when each step has ended."""

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        print(
            f"step={state.global_step} rank={args.process_index} pid={os.getpid()} at={time.monotonic()};", flush=True
        )


def main() -> None:
    """Train the model that the first argument names until the process is killed."""
    model = AutoModelForCausalLM.from_pretrained(sys.argv[1])
    if "--lora" in sys.argv:
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
    tokens = torch.randint(model.config.vocab_size, (1000, 16), generator=torch.Generator().manual_seed(0))
    arguments = TrainingArguments(
        "out", per_device_train_batch_size=1, use_cpu=not torch.accelerator.is_available(), disable_tqdm=True
    )
    rows = [{"input_ids": ids, "labels": ids} for ids in tokens]
    Trainer(model, arguments, train_dataset=rows, callbacks=[StepLogger()]).train()


if __name__ == "__main__":
    main()
