"""Trains the paced model with the Trainer of transformers, without periodic saves of its own."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist
from transformers import Trainer, TrainerCallback, TrainerState, TrainingArguments

from benchmarks.goodput.workload import build_optimizer
from benchmarks.overhead.model import BATCH, STEPS, VOLUME, PacedModel, build_data, log_step, save_weights


class StepLogger(TrainerCallback):
    """Writes the step log."""

    def on_step_end(self, args: Any, state: TrainerState, control: Any, model: PacedModel, **_: Any) -> None:
        log_step(state.global_step, model)


def main() -> None:
    """Train, and save the weights."""
    arguments = TrainingArguments(
        str(VOLUME / "output"), max_steps=STEPS, per_device_train_batch_size=BATCH, save_strategy="no",
        lr_scheduler_type="constant", max_grad_norm=0, ddp_find_unused_parameters=False, use_cpu=True, report_to=[],
        disable_tqdm=True,
    )  # fmt: skip
    model = PacedModel()
    optimizers = (build_optimizer(model.parameters()), None)
    Trainer(model, arguments, train_dataset=build_data(), optimizers=optimizers, callbacks=[StepLogger()]).train()
    save_weights(model)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
