"""A Trainer script with a loader worker, evaluations, a log and saves."""

from pathlib import Path
from typing import Any

from transformers import Trainer, TrainerCallback, TrainingArguments

from benchmarks.no_harm.shapes import Shape
from benchmarks.no_harm.workload import BATCH, Model, Rows, run


class Saver(TrainerCallback):
    """Asks for a checkpoint after the epochs that the model's shape names."""

    def on_epoch_end(self, args: Any, state: Any, control: Any, model: Model, **_: Any) -> None:
        control.should_save = round(state.epoch) in model.shape.save_epochs


def train(model: Model, shape: Shape, output_dir: Path) -> None:
    """Train one model."""
    arguments = TrainingArguments(
        str(output_dir),
        num_train_epochs=shape.epochs,
        per_device_train_batch_size=BATCH,
        dataloader_num_workers=1,
        eval_strategy="epoch",
        logging_steps=min(50, shape.epoch_steps),
        save_strategy="no",
        save_total_limit=2,
        use_cpu=True,
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to=[],
    )
    rows = Rows(shape.epoch_steps, shape.batch_seconds)
    trainer = Trainer(model, arguments, train_dataset=rows, eval_dataset=Rows(1), callbacks=[Saver()])
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    run(train)
