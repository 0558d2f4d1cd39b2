"""A GAN with manual optimization, spectral normalization and a pool of earlier samples."""

import os
import random

import lightning
import torch
from common import BATCH_SIZE, SAMPLES
from torch import nn
from torch.nn.functional import softplus
from torch.nn.utils.parametrizations import spectral_norm
from torch.utils.data import DataLoader


class GAN(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.generator = nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 8))
        self.critic = nn.Sequential(spectral_norm(nn.Linear(8, 16)), nn.ReLU(), nn.Linear(16, 1))
        self.pool = []

    def training_step(self, real):
        generator_optimizer, critic_optimizer = self.optimizers()
        with self.toggled_optimizer(generator_optimizer):
            fake = self.generator(torch.randn(len(real), 4))
            self.update(generator_optimizer, softplus(-self.critic(fake)).mean())
        self.pool = [*self.pool[-3:], fake.detach()]
        with self.toggled_optimizer(critic_optimizer):
            self.update(critic_optimizer, softplus(self.critic(random.choice(self.pool)) - self.critic(real)).mean())

    def update(self, optimizer, loss):
        optimizer.zero_grad()
        self.manual_backward(loss)
        optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.Adam(part.parameters(), 1e-2) for part in (self.generator, self.critic)]


lightning.seed_everything(1)
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    enable_progress_bar=False,
    strategy="ddp_find_unused_parameters_true",
    max_epochs=3,
)
trainer.fit(GAN(), DataLoader(torch.randn(SAMPLES, 8), BATCH_SIZE, shuffle=True))
