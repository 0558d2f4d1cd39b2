"""A data module that builds each loader from a counter, the epoch, the global generator and the module's `Subset`.

See `planned_faults`. The argument is the value of `reload_dataloaders_every_n_epochs`.
"""

import hashlib
import sys

import lightning
import torch
from planned_faults import reach
from torch.utils.data import DataLoader, Subset


class Chunks(lightning.LightningDataModule):
    loaded = 0

    def train_dataloader(self):
        self.loaded += 1
        rows = torch.randn(40, 3)[list(self.trainer.lightning_module.chosen)]
        return DataLoader(rows + self.loaded + self.trainer.current_epoch, 4, shuffle=True)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(3, 1)
        self.chosen = Subset(range(40), range(20))

    def training_step(self, batch):
        return (self.layer(batch) - 1).square().mean()

    def on_train_batch_end(self, *_):
        reach(self.global_step)

    def on_train_epoch_end(self):
        self.chosen = Subset(range(40), [index + 1 for index in self.chosen])

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 1 / self.trainer.estimated_stepping_batches)


lightning.seed_everything(0)
module = Module()
lightning.Trainer(
    accelerator="cpu",
    max_epochs=7,
    reload_dataloaders_every_n_epochs=int(sys.argv[1]),
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
).fit(module, Chunks())
print(f"final rank=0 world=1 step=35 digest={hashlib.sha256(module.layer.weight.detach().numpy()).hexdigest()}")
