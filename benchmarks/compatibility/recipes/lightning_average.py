"""Lightning with an average of the weights in a callback."""

import os

import lightning
import torch
from common import BATCH_SIZE, SAMPLES, build_regressor
from torch.utils.data import DataLoader


class Average(lightning.Callback):
    def on_fit_start(self, trainer, module):
        self.shadow = {name: value.clone() for name, value in module.state_dict().items()}

    def on_train_batch_end(self, trainer, module, *_):
        for name, value in module.state_dict().items():
            self.shadow[name].lerp_(value, 0.1)

    def on_train_end(self, trainer, module):
        module.load_state_dict(self.shadow)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = build_regressor()

    def training_step(self, batch, _):
        return (self.net(batch) - batch.sum(1, keepdim=True)).pow(2).mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=1e-2)


lightning.seed_everything(1)
points = torch.randn(SAMPLES, 8)
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    max_epochs=3,
    enable_progress_bar=False,
    callbacks=[Average()],
)
trainer.fit(Model(), DataLoader(points, batch_size=BATCH_SIZE, shuffle=True))
