"""The model and the data of both scripts, with the faults that must be imitated inside a process.

The files of this folder run in pods, beside a copy of `step_log.py`, and import nothing of disttrain. They share the
folder BENCH_FOLDER with the benchmark, which starts a fault by creating the file `FAULT@SCOPE` there. The control run
has no such folder, and skips all waits.
"""

import argparse
import errno
import hashlib
import os
import threading
import time
from functools import cache
from pathlib import Path

import torch
import torch.distributed as dist
from step_log import StepLogWriter
from torch import Tensor, nn

parser = argparse.ArgumentParser()
parser.add_argument("program")
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--compute-seconds", type=float, default=0.0, help="the CPU time of a forward pass")
parser.add_argument("--output-dir", required=True)
OPTIONS = parser.parse_args()

FOLDER = os.environ.get("BENCH_FOLDER")
RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
PASS_SECONDS = 0.25 if FOLDER else 0.0
PAUSE_SECONDS = 150.0 if FOLDER else 0.0
"""The length of a healthy program's pause, which exceeds the two minutes after which a hang is restarted."""
FEATURES, WIDTH = 32, 64


def record_occurrence() -> None:
    """Tell the benchmark that the fault or the unusual behavior has occurred. A recovery keeps empty files."""
    if FOLDER:
        Path(FOLDER, "occurred").touch()


def has_fault(name: str) -> bool:
    """Return whether a fault strikes now. The fault of a node or a pod stays, and the fault of a rank strikes once."""
    if not FOLDER:
        return False
    scopes = [os.environ["BENCH_NODE"], os.environ["BENCH_POD_UID"]]
    if not Path(FOLDER, "occurred").exists():
        scopes.append(f"rank-{RANK}")
    if is_active := any(Path(FOLDER, f"{name}@{scope}").exists() for scope in scopes):
        record_occurrence()
    return is_active


def check_device() -> None:
    """Raise torch's error on a node that has lost its device."""
    if has_fault("no-device"):
        raise RuntimeError("No CUDA GPUs are available")


class Rows(torch.utils.data.Dataset):
    """One sample for each rank and step."""

    def __len__(self) -> int:
        return OPTIONS.steps * WORLD_SIZE

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        if has_fault("hang"):
            threading.Event().wait()
        if has_fault("dead-mount"):
            raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN), "/data/shard.tar")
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
        if has_fault("flip"):
            self.hidden.weight.data[3, 5] *= 256
        outputs = self.head(self.hidden(inputs).tanh() * self.gates.sigmoid())
        if outputs.requires_grad:
            outputs.register_hook(_run_backward)
        return {"loss": nn.functional.mse_loss(outputs, labels)}


def _run_backward(gradient: Tensor) -> Tensor:
    time.sleep(PASS_SECONDS)
    return gradient * float("nan") if has_fault("nan") else gradient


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
