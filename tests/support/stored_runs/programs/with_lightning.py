"""Trains the common model with Lightning."""

import os

import lightning
import torch
from common import BATCH_SIZE, EPOCHS, create_model_and_rows, report_weights


class Module(lightning.LightningModule):
    def __init__(self, net):
        super().__init__()
        self.net = net

    def training_step(self, batch):
        return self.net(**batch)["loss"]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


net, rows = create_model_and_rows()
trainer = lightning.Trainer(
    max_epochs=EPOCHS,
    accelerator="cpu",
    strategy="ddp",
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
trainer.fit(Module(net), torch.utils.data.DataLoader(rows, BATCH_SIZE, shuffle=True))
report_weights(net)
