"""What the four examples share: the handwritten digits that scikit-learn ships, and a digest of the result."""

import hashlib
import os

import torch
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader, TensorDataset

EPOCHS = int(os.environ.get("EPOCHS", "40"))
RANK, WORLD_SIZE = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))


def load_datasets(*, is_shared: bool = False) -> tuple[TensorDataset, TensorDataset]:
    """Return this rank's share of 1,536 training images, or all if they are shared, and the 261 validation images."""
    digits = load_digits()
    images, labels = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
    own = slice(1536) if is_shared else slice(RANK, 1536, WORLD_SIZE)
    return TensorDataset(images[own], labels[own]), TensorDataset(images[1536:], labels[1536:])


def create_loaders() -> tuple[DataLoader, DataLoader]:
    """Return a shuffling loader for training, and one for validation."""
    training, validation = load_datasets()
    return DataLoader(training, batch_size=64, shuffle=True), DataLoader(validation, batch_size=128)


def create_network() -> torch.nn.Module:
    """Return a classifier with dropout."""
    nn = torch.nn
    return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Dropout(0.2), nn.Linear(128, 10))


def print_digest(parameters) -> None:
    """Print a digest of the weights on rank zero."""
    weights = b"".join(parameter.detach().cpu().numpy().tobytes() for parameter in parameters)
    if RANK == 0:
        print(f"weights sha256:{hashlib.sha256(weights).hexdigest()}", flush=True)
