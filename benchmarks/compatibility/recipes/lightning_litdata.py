"""Lightning on a shuffled litdata stream."""

import os
from unittest import mock

import lightning
import litdata
import torch
from common import BATCH_SIZE, SAMPLES, build_regressor, write_once
from litdata.streaming import Cache


@mock.patch.dict(os.environ, WORLD_SIZE="1")  # Otherwise the writer waits for the chunks of the other rank.
def write_chunks(folder):
    cache = Cache(str(folder), chunk_size=SAMPLES // 4)
    for index, point in enumerate(points):
        cache[index] = point
    cache.done()
    cache.merge()


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = build_regressor()

    def training_step(self, batch, _):
        return (self.net(batch) - batch.sum(1, keepdim=True)).pow(2).mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=1e-2)

    def train_dataloader(self):
        return litdata.StreamingDataLoader(litdata.StreamingDataset(str(data), shuffle=True), batch_size=BATCH_SIZE)


lightning.seed_everything(1)
points = torch.randn(SAMPLES, 8)
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    max_epochs=3,
    enable_progress_bar=False,
)
data = write_once("data", write_chunks)
trainer.fit(Model())
