"""The programs that use a Trainer. `plain` receives the faults, and the others are healthy."""

import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch.distributed as dist
from imitation import record_occurrence
from torch import Tensor
from transformers import Trainer, TrainerCallback, TrainingArguments
from workload import OPTIONS, PAUSE_SECONDS, RANK, WORLD_SIZE, Model, Rows, log_step, print_digest


class StepLogger(TrainerCallback):
    """Writes the step log."""

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        log_step(state.global_step)


class Uploader(TrainerCallback):
    """Makes rank 0 wait for the upload of each checkpoint."""

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if RANK == 0:
            with ThreadPoolExecutor() as pool:
                pool.submit(time.sleep, PAUSE_SECONDS).result()
            record_occurrence()


class RowsWithOutliers(Rows):
    """Has three steps whose loss is about 900 times the usual one."""

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        row = super().__getitem__(index)
        if 70 <= index // WORLD_SIZE < 73:
            row["labels"] = 30 * row["labels"]
            record_occurrence()
        return row


arguments = TrainingArguments(
    OPTIONS.output_dir,
    max_steps=OPTIONS.steps,
    per_device_train_batch_size=1,
    save_steps=50,
    save_total_limit=2,
    train_sampling_strategy="sequential",
    use_cpu=True,
    report_to=[],
    disable_tqdm=True,
)
with arguments.main_process_first(local=False):
    if OPTIONS.program == "slow-download" and RANK == 0:
        time.sleep(PAUSE_SECONDS)
        record_occurrence()
    rows = RowsWithOutliers() if OPTIONS.program == "loss-spike" else Rows()
model = Model()
trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[StepLogger()])
if OPTIONS.program == "slow-upload":
    trainer.add_callback(Uploader())
trainer.train()
print_digest(model)
dist.destroy_process_group()
