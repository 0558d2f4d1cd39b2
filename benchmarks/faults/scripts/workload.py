"""The model and the data of the scripts.

The files of this folder run in pods, beside a copy of `step_log.py`, and import nothing of disttrain. The control run
skips all waits.
"""

import argparse
import hashlib
import os
import time
from functools import cache

import torch
import torch.distributed as dist
from imitation import FOLDER, check_device, damage_gradient, damage_weight, read_data
from step_log import StepLogWriter
from torch import Tensor, nn

parser = argparse.ArgumentParser()
parser.add_argument("program")
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--compute-seconds", type=float, default=0.0, help="the CPU time of a forward pass")
parser.add_argument("--output-dir", required=True)
parser.add_argument("--timeout-seconds", type=float, default=1800.0, help="the rivals' timeout of a collective")
parser.add_argument("--heartbeats", action="store_true", help="whether the rivals' script reports to NVRx")
OPTIONS = parser.parse_args()

RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
PASS_SECONDS = 0.25 if FOLDER else 0.0
PAUSE_SECONDS = 150.0 if FOLDER else 0.0
"""The length of a healthy program's pause, which exceeds the two minutes after which a hang is restarted."""
FEATURES, WIDTH = 32, 64


class Rows(torch.utils.data.Dataset):
    """One sample for each rank and step."""

    def __len__(self) -> int:
        return OPTIONS.steps * WORLD_SIZE

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        read_data()
        inputs = torch.randn(8, FEATURES, generator=torch.Generator().manual_seed(index))
        return {"inputs": inputs, "labels": inputs[:, :1]}


class Model(nn.Module):
    """A small network whose passes sleep where a GPU would compute."""

    def __init__(self) -> None:
        super().__init__()
        check_device()
        torch.manual_seed(0)
        self.hidden, self.head = nn.Linear(FEATURES, WIDTH), nn.Linear(WIDTH, 1)
        self.gates = nn.Parameter(torch.zeros(WIDTH))

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        """Return the loss."""
        check_device()
        time.sleep(PASS_SECONDS)
        end = time.thread_time() + OPTIONS.compute_seconds
        while time.thread_time() < end:
            torch.ones(256, 256) @ torch.ones(256, 256)
        damage_weight(self.hidden.weight)
        outputs = self.head(self.hidden(inputs).tanh() * self.gates.sigmoid())
        if outputs.requires_grad:
            outputs.register_hook(_run_backward)
        return {"loss": nn.functional.mse_loss(outputs, labels)}


def _run_backward(gradient: Tensor) -> Tensor:
    time.sleep(PASS_SECONDS)
    return damage_gradient(gradient)


def log_step(step: int) -> None:
    """Append a finished step of this rank to the step log."""
    if FOLDER:
        _open_step_log().write(step, RANK, WORLD_SIZE, "", [0])


@cache
def _open_step_log() -> StepLogWriter:
    return StepLogWriter(f"{FOLDER}/steps.log")


def print_digest(model: nn.Module) -> None:
    """Print one digest of the weights of all ranks. Collective."""
    weights = [b""] * WORLD_SIZE
    dist.all_gather_object(weights, nn.utils.parameters_to_vector(model.parameters()).detach().numpy().tobytes())
    print(f"digest={hashlib.sha256(b''.join(weights)).hexdigest()[:16]} ", flush=True)
