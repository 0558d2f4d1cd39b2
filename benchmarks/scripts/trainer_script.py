"""A Hugging Face Trainer script that resumes from its newest complete checkpoint. Imports nothing of disttrain."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments, set_seed

from benchmarks.scripts import workload


class StepLogger(TrainerCallback):
    """Writes the step log."""

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        workload.log_step(state.global_step)


def find_checkpoint(directory: Path, ranks: int) -> str | None:
    """Return the newest complete checkpoint. `get_last_checkpoint` would pick one that a kill has torn."""
    for path in sorted(directory.glob("checkpoint-*"), key=lambda path: -int(path.name.rpartition("-")[2])):
        try:
            json.loads((path / "trainer_state.json").read_text())  # Rank 0 writes this file last.
            if all((path / f"rng_state_{rank}.pth").stat().st_size for rank in range(ranks)):
                return str(path)
        except (OSError, ValueError):
            continue
    return None


def main() -> None:
    """Train for BENCH_STEPS steps, or until the process is killed."""
    # transformers 4.57 loads the optimizer to "cpu:0", which torch rejects, so torchrun could never resume.
    torch.serialization.register_package(11, lambda _: None, lambda data, device: data if device == "cpu:0" else None)
    set_seed(0)
    config = GPT2Config(
        vocab_size=workload.VOCABULARY, n_positions=workload.LENGTH, n_embd=workload.get_width(),
        n_layer=workload.LAYERS, n_head=4, bos_token_id=0, eos_token_id=0,
    )  # fmt: skip
    arguments = TrainingArguments(
        output_dir=str(workload.OUTPUT_DIR),
        max_steps=workload.STEPS,
        per_device_train_batch_size=workload.BATCH,
        learning_rate=1e-4,
        logging_steps=50,
        save_steps=workload.EVERY_STEPS,
        save_total_limit=2,
        use_cpu=True,
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to=[],
        seed=0,
    )
    rows = [{"input_ids": ids, "labels": ids} for ids in workload.build_sequences()]
    trainer = Trainer(model=GPT2LMHeadModel(config), args=arguments, train_dataset=rows, callbacks=[StepLogger()])
    trainer.train(resume_from_checkpoint=find_checkpoint(workload.OUTPUT_DIR, arguments.world_size))


if __name__ == "__main__":
    main()
