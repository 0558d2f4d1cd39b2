"""The training that all programs share. The faults and the log are in the forward pass, so any loop can run it."""

from __future__ import annotations

import math
import os
import zlib

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.detection.models import CLASSES, FEATURES, SAMPLES, build_model
from benchmarks.detection.outcomes import log_outcomes
from benchmarks.detection.programs import DROPPING, HIDING, Training
from benchmarks.detection.trial import has_returned_to, kill_if_due, log_step, read_trial


class SampleNumbers(torch.utils.data.Dataset):
    """The indices of the samples, which a program may replace."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> dict[str, int]:
        return {"samples": index}


class Workload(nn.Module):
    """Classifies points from ten overlapping clusters, with AdamW and a cosine schedule."""

    def __init__(self) -> None:
        super().__init__()
        log_outcomes()
        trial = self.trial = read_trial()
        torch.manual_seed(trial.seed)
        self.labels = torch.randint(CLASSES, (SAMPLES,))
        self.inputs = 0.3 * torch.randn(CLASSES, FEATURES)[self.labels] + torch.randn(SAMPLES, FEATURES)
        self.model = build_model(trial.model)
        self.register_buffer("step", torch.tensor(0))
        optimizer = torch.optim.AdamW(self.parameters(), lr=1e-3, weight_decay=0.1)
        scheduler = LambdaLR(optimizer, lambda step: (1 + math.cos(math.pi * step / 1000)) / 2)
        self.parts = Training(self.model, optimizer, scheduler)
        self.is_last_rank = int(os.environ["RANK"]) == trial.ranks - 1
        if self.is_last_rank and trial.program in HIDING:
            HIDING[trial.program](self.parts)

    def forward(self, samples: Tensor) -> dict[str, Tensor]:
        step = int(self.step.add_(1))
        if self.trial.program in DROPPING and has_returned_to(step - 1):
            DROPPING[self.trial.program](self.parts)
        samples = self.parts.choose_samples(samples)
        inputs = self.parts.augment(self.inputs[samples])
        with torch.autocast("cpu", torch.bfloat16, enabled=self.trial.precision == "bfloat16"):
            logits = self.model(inputs)
        loss = self.parts.compute_loss(logits.float(), self.labels[samples])
        if self.is_last_rank:
            kill_if_due(step)
        log_step(step, loss.item(), zlib.crc32(nn.utils.parameters_to_vector(self.parameters()).detach().numpy()))
        return {"loss": loss}
