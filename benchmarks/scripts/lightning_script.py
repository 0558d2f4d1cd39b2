"""A Lightning script that resumes from its newest checkpoint. Imports nothing of disttrain."""

from __future__ import annotations

import os
from typing import Any

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.scripts import workload


class LanguageModel(lightning.LightningModule):
    """A causal transformer of the same size as the one in the Trainer script."""

    def __init__(self) -> None:
        super().__init__()
        width = workload.get_width()
        self.tokens = nn.Embedding(workload.VOCABULARY, width)
        layer = nn.TransformerEncoderLayer(width, 4, 4 * width, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, workload.LAYERS, enable_nested_tensor=False)
        self.head = nn.Linear(width, workload.VOCABULARY)

    def training_step(self, batch: list[Tensor], _: int) -> Tensor:
        inputs = batch[0][:, :-1]
        targets = batch[0][:, 1:]
        mask = nn.Transformer.generate_square_subsequent_mask(inputs.shape[1])
        logits = self.head(self.layers(self.tokens(inputs), mask=mask, is_causal=True))
        return nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=1e-4)


class StepLogger(lightning.Callback):
    """Logs each optimizer step. A recovery calls `on_train_batch_end` again for a step that it does not repeat."""

    def on_train_start(self, trainer: lightning.Trainer, *_: Any) -> None:
        trainer.optimizers[0].register_step_post_hook(lambda *_: workload.log_step(trainer.global_step + 1))


def main() -> None:
    """Train until the process is killed."""
    lightning.seed_everything(0)
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    saver = ModelCheckpoint(
        workload.OUTPUT_DIR, "{step:08d}", every_n_train_steps=workload.EVERY_STEPS, enable_version_counter=False
    )
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=devices,
        num_nodes=int(os.environ["WORLD_SIZE"]) // devices,
        strategy="ddp",
        max_steps=workload.STEPS,
        default_root_dir=workload.OUTPUT_DIR,
        callbacks=[StepLogger(), saver],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    loader = DataLoader(TensorDataset(workload.build_sequences()), batch_size=workload.BATCH)
    trainer.fit(LanguageModel(), loader, ckpt_path=max(workload.OUTPUT_DIR.glob("step=*.ckpt"), default=None))


if __name__ == "__main__":
    main()
