"""A timm ResNet with mixup, drop path, timm's scheduler and validation, under Lightning."""

import os

import lightning
import torch
from common import BATCH_SIZE, SAMPLES
from timm.data import Mixup
from timm.models.resnet import BasicBlock, ResNet
from timm.optim import create_optimizer_v2
from timm.scheduler import CosineLRScheduler
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import Accuracy


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = ResNet(BasicBlock, (1, 1, 1, 1), num_classes=4, channels=(8, 8, 8, 8), drop_path_rate=0.2)
        self.mixup = Mixup(cutmix_alpha=1.0, num_classes=4)
        self.accuracy = Accuracy("multiclass", num_classes=4)

    def training_step(self, batch):
        images, targets = self.mixup(*batch)
        return torch.nn.functional.cross_entropy(self.net(images), targets)

    def validation_step(self, batch):
        self.accuracy(self.net(batch[0]), batch[1])
        self.log("accuracy", self.accuracy)

    def configure_optimizers(self):
        optimizer = create_optimizer_v2(self.net, "lamb", lr=1e-2, weight_decay=0.05)
        return [optimizer], [{"scheduler": CosineLRScheduler(optimizer, 15, warmup_t=3), "interval": "step"}]

    def lr_scheduler_step(self, scheduler, metric):
        scheduler.step(self.global_step)


lightning.seed_everything(1)
data = TensorDataset(torch.randn(SAMPLES, 3, 32, 32), torch.arange(SAMPLES) % 4)
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    enable_progress_bar=False,
    strategy="ddp",
    max_epochs=3,
)
trainer.fit(Classifier(), DataLoader(data, BATCH_SIZE, shuffle=True), DataLoader(data, 10))
