"""`TrainingContext` with an LSTM that keeps its hidden state from batch to batch."""

import torch
from common import BATCH_SIZE, SAMPLES
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from disttrain_runtime import TrainingContext


class LanguageModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(22, 16)
        self.lstm = nn.LSTM(16, 16, num_layers=2, dropout=0.1, batch_first=True)
        self.head = nn.Linear(16, 22)
        self.head.weight = self.embedding.weight
        self.hidden = None

    def forward(self, tokens):
        outputs, hidden = self.lstm(self.embedding(tokens), self.hidden)
        self.hidden = tuple(part.detach() for part in hidden)
        return self.head(outputs).transpose(1, 2)


def train(ctx):
    ddp = ctx.ddp(model)
    loader = DataLoader(text, BATCH_SIZE, sampler=DistributedSampler(text, shuffle=False))
    for _ in ctx.epochs(3):
        for tokens in ctx.batches(loader):
            with ctx.step():
                optimizer.zero_grad()
                nn.functional.cross_entropy(ddp(tokens[:, :-1]), tokens[:, 1:]).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.25)
                optimizer.step()
        model.hidden = None


torch.manual_seed(1)
text = torch.randint(0, 22, (SAMPLES, 9))
model = LanguageModel()
optimizer = torch.optim.ASGD(model.parameters(), lr=1.0, t0=4)
TrainingContext({"model": model, "optimizer": optimizer}).run(train)
