"""Gradual magnitude pruning with torch's sparsifier, and fake quantization."""

import torch
from common import SAMPLES, TRAINING
from torch import nn
from torch.ao.pruning import WeightNormSparsifier
from torch.ao.quantization import FakeQuantize
from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed


class Regressor(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), FakeQuantize(), nn.Linear(32, 1))

    def forward(self, inputs, labels):
        return {"loss": nn.functional.mse_loss(self.net(inputs), labels)}


class Prune(TrainerCallback):
    def __init__(self, model):
        self.sparsifier = WeightNormSparsifier(sparsity_level=0.0)
        self.sparsifier.prepare(model, [{"tensor_fqn": "net.0.weight"}])

    def on_step_end(self, args, state, control, **_):
        if state.global_step % 2 == 0:
            self.sparsifier.groups[0]["sparsity_level"] += 0.1
            self.sparsifier.step()


set_seed(1)
model = Regressor()
rows = [{"inputs": point, "labels": point.sum(0, keepdim=True)} for point in torch.randn(SAMPLES, 8)]
Trainer(model, TrainingArguments(**TRAINING), train_dataset=rows, callbacks=[Prune(model)]).train()
