"""Classify ten spoken words from their log-mel spectrograms.

This example shows preprocessing and random augmentation inside a `Dataset`. The audio is synthetic: `voices.py`
generates it when the task is built, so nothing is downloaded.
"""

from __future__ import annotations

import math
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import Dataset

from disttrain_runtime.task import Task
from speech.voices import RATE, WORDS, speak

WINDOW, HOP, BANDS = 256, 80, 40  # 32 ms windows every 10 ms in 40 mel bands, as is usual in speech recognition.
TEST_VOICES = 30  # The test set has speakers that are not in the training set.


def mel_filters() -> Tensor:
    """Return triangular filters of shape (frequency, band), evenly spaced in mel(f) = 2595 log10(1 + f / 700)."""
    highest = 2595 * np.log10(1 + RATE / 2 / 700)
    corners = 700 * (10 ** (np.linspace(0, highest, BANDS + 2) / 2595) - 1)
    frequencies = np.linspace(0, RATE / 2, WINDOW // 2 + 1)[:, None]
    rising = (frequencies - corners[:-2]) / (corners[1:-1] - corners[:-2])
    falling = (corners[2:] - frequencies) / (corners[2:] - corners[1:-1])
    return torch.tensor(np.maximum(0, np.minimum(rising, falling)), dtype=torch.float32)


MEL_FILTERS = mel_filters()


def spectrogram(audio: Tensor) -> Tensor:
    """Convert a waveform to a log-mel spectrogram of shape (1, time, band)."""
    spectrum = torch.stft(audio, WINDOW, HOP, window=torch.hann_window(WINDOW), return_complex=True)
    return torch.log(spectrum.abs().square().T @ MEL_FILTERS + 1e-3).unsqueeze(0)


class Utterances(Dataset[tuple[Tensor, Tensor]]):
    """Spectrograms and their word labels. With `augment`, each waveform gets a random time shift and noise."""

    def __init__(self, audio: Tensor, labels: Tensor, *, augment: bool) -> None:
        self.audio, self.labels, self.augment = audio, labels, augment

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        audio = self.audio[index]
        if self.augment:
            audio = audio.roll(int(torch.randint(-200, 201, ())))
            audio = audio + 0.03 * torch.rand(()) * torch.randn(len(audio))
        return spectrogram(audio), self.labels[index]


def load_data(voices: int) -> tuple[Utterances, Utterances]:
    """Return a training set with `voices` speakers and a test set with other speakers and fixed noise."""
    audio = torch.from_numpy(np.concatenate([speak(voice, seed=0) for voice in range(voices + TEST_VOICES)]))
    labels = torch.arange(len(WORDS)).repeat(voices + TEST_VOICES)
    split = voices * len(WORDS)
    noise = 0.015 * torch.randn(audio[split:].shape, generator=torch.Generator().manual_seed(1))
    train_data = Utterances(audio[:split], labels[:split], augment=True)
    return train_data, Utterances(audio[split:] + noise, labels[split:], augment=False)


def build_model(width: int) -> nn.Module:
    """Build a network that maps spectrograms of shape (batch, 1, time, band) to logits of shape (batch, 10)."""
    return nn.Sequential(
        nn.Conv2d(1, width, 5, stride=2, padding=2), nn.GroupNorm(4, width), nn.ReLU(),
        nn.Conv2d(width, 2 * width, 3, stride=2, padding=1), nn.GroupNorm(4, 2 * width), nn.ReLU(),
        nn.Conv2d(2 * width, 2 * width, 3, padding=1), nn.GroupNorm(4, 2 * width), nn.ReLU(),
        nn.AdaptiveAvgPool2d((1, BANDS // 4)), nn.Flatten(),  # Average over time.
        nn.Dropout(0.2), nn.Linear(2 * width * (BANDS // 4), len(WORDS)),
    )  # fmt: skip


def is_correct(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return whether each prediction is correct. The runtime averages this over the samples of all workers."""
    return outputs.argmax(dim=1) == targets


def build(epochs: int = 20, batch_size: int = 64, lr: float = 0.003, width: int = 16, voices: int = 90) -> Task:
    """Build the task. Each parameter can be set in the job's `spec.args`, for example `--epochs 10`.

    Args:
        epochs: Number of passes over the training set.
        batch_size: Global batch size, summed over all workers.
        lr: Initial learning rate. It decays to zero on a cosine schedule.
        width: Number of channels of the first convolution. It must be a multiple of 4.
        voices: Number of training speakers, a third each of men, women and children. Each says all ten words.
    """
    train_data, test_data = load_data(voices)
    steps = epochs * math.ceil(len(train_data) / batch_size)
    return Task(
        model=build_model(width),
        train_data=train_data,
        eval_data=test_data,
        loss=functional.cross_entropy,
        metrics={"accuracy": is_correct},
        optimizer=partial(torch.optim.AdamW, lr=lr),
        schedule=partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=steps),
        batch_size=batch_size,
        epochs=epochs,
    )
