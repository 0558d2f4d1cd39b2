"""A plain loop with an LSTM that keeps its hidden state from batch to batch."""

import torch
import torch.distributed as dist
from common import BATCH_SIZE, SAMPLES
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler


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


dist.init_process_group("gloo")
torch.manual_seed(1)
text = torch.randint(0, 22, (SAMPLES, 9))
model = LanguageModel()
optimizer = torch.optim.ASGD(model.parameters(), lr=1.0, t0=4)
ddp = nn.parallel.DistributedDataParallel(model)
loader = DataLoader(text, BATCH_SIZE, sampler=DistributedSampler(text, shuffle=False))
for _ in range(3):
    for tokens in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(ddp(tokens[:, :-1]), tokens[:, 1:]).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.25)
        optimizer.step()
    model.hidden = None
dist.destroy_process_group()
