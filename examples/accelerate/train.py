"""An Accelerate loop that survives the loss of a rank. Lines marked `disttrain` are added or changed."""

import argparse
import hashlib

import torch
from accelerate import Accelerator
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from disttrain_runtime import log_metrics  # disttrain

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--epochs", type=int, default=100)
args = parser.parse_args()

accelerator = Accelerator(cpu=not torch.cuda.is_available(), gradient_accumulation_steps=2)
torch.manual_seed(0)
digits = load_digits()
images, labels = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Dropout(0.2), nn.Linear(256, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
loader = DataLoader(TensorDataset(images, labels), batch_size=16, shuffle=True)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)

for _epoch in range(args.epochs):
    for inputs, targets in loader:
        with accelerator.accumulate(model):
            loss = functional.cross_entropy(model(inputs), targets)
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        log_metrics(loss=loss)  # disttrain

weights = b"".join(parameter.detach().cpu().numpy().tobytes() for parameter in model.parameters())
accelerator.print(f"weights sha256:{hashlib.sha256(weights).hexdigest()}")
accelerator.end_training()
