"""Trains the workload as a `Task`."""

from torch.optim import AdamW

from benchmarks.detection.models import BATCH
from benchmarks.detection.workload import SampleNumbers, Workload
from disttrain_runtime import Task


def build() -> Task:
    """Build the task. It creates its own optimizer, so it suits only the programs that change the data or the loss."""
    model = Workload()
    return Task(model=model, train_data=SampleNumbers(), optimizer=AdamW, batch_size=BATCH, steps=model.trial.steps)
