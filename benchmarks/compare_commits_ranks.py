"""Run training jobs for `compare_commits.py` with the runtime of one checkout.

The checkout is chosen by PYTHONPATH. This file therefore uses only what every version offers: the `Task` class, the
command line of the worker and a reader of checkpoints. It reads one JSON request per line from standard input and
prints one JSON result per line. Ranks are forked from this process so that torch is imported only once.
"""

from __future__ import annotations

import hashlib
import importlib
import json
import os
import runpy
import secrets
import signal
import socket
import sys
import tempfile
import time
import traceback
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import TensorDataset, default_collate

from disttrain_runtime.task import Task

STEPS = 80
WARM_UP_STEPS = 20
WIDTH = 128
BLOCKS = 4
BATCH_SIZE = 64
TIMEOUT_SECONDS = 120
PRELOAD = ("torch._dynamo", "torch.distributed.fsdp", "torch.distributed.pipelining", "opacus")


class Block(nn.Module):
    """The feed-forward half of a transformer layer."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.dropout = nn.Dropout(0.1)
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.dropout(self.down(torch.tanh(self.up(self.norm(x)))))


def build(timestamps: str) -> Task:
    """Build a task whose rank 0 appends the time at which it loads each batch to the file `timestamps`."""
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(BATCH_SIZE * STEPS, 16, generator=generator)
    log = os.open(timestamps if os.environ["RANK"] == "0" else os.devnull, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def collate(samples: list[Any]) -> Any:
        os.write(log, f"{time.perf_counter()}\n".encode())
        return default_collate(samples)

    return Task(
        model=nn.Sequential(nn.Linear(16, WIDTH), *(Block() for _ in range(BLOCKS)), nn.Linear(WIDTH, 2)),
        train_data=TensorDataset(inputs, (inputs.sum(1) > 0).long()),
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.AdamW, lr=1e-3),
        batch_size=BATCH_SIZE,
        steps=STEPS,
        collate=collate,
        tensor_plan={"*.up": "column", "*.down": "row"},
    )


def fix_privacy_noise() -> None:
    """Make DP-SGD draw the same samples and noise in every run. Call this before the runtime imports `hashlib.blake2b`.

    Both depend on a random secret and on a 12-byte hash of the run's configuration, whose field names vary by version.
    """
    blake2b = hashlib.blake2b

    def hash_without_configuration(data: bytes = b"", **options: Any) -> Any:
        return blake2b(b"" if options.get("digest_size") == 12 else data, **options)

    secrets.token_bytes = bytes
    hashlib.blake2b = hash_without_configuration


def fork_module(module: str, arguments: list[str], environment: dict[str, str], log: Path) -> int:
    """Run `python -m module` in a forked process and return its PID."""
    if pid := os.fork():
        return pid
    code: Any = 0
    try:
        with log.open("ab") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        os.environ.update(environment)
        sys.argv = [module, *arguments]
        fix_privacy_noise()
        signal.alarm(TIMEOUT_SECONDS)
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit as error:
        code = error.code or 0
    except BaseException:
        traceback.print_exc()
        code = 1
    os._exit(code)


def read_weights(checkpoint: Path, log: Path) -> dict[str, bytes]:
    """Return the bytes of each tensor of a checkpoint's model."""
    try:
        from disttrain_contract.checkpoint_files import StoredCheckpoint
    except ImportError:  # Older commits have an exporter in the runtime instead.
        model = log.with_name("model.safetensors")
        os.waitpid(fork_module("disttrain_runtime.checkpoint.export", [str(checkpoint), str(model)], {}, log), 0)
        return {name: tensor.numpy().tobytes() for name, tensor in load_file(model).items()}
    stored = StoredCheckpoint.open(checkpoint)
    return {name: bytes(stored.read_tensor(tensor)) for name, tensor in stored.list_tensors().items()}


def train(strategy: dict[str, Any], world_size: int, folder: Path) -> dict[str, Any]:
    """Train once and return the mean `step_seconds` and the `digest` of the final weights, or an `error`."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    log = folder / "log"
    timestamps = folder / "timestamps"
    arguments = ["--entrypoint", f"{Path(__file__).stem}:build", "--strategy", json.dumps(strategy)]
    arguments += ["--checkpoints", str(folder / "job"), "--every-steps", "1000", "--", f"--timestamps={timestamps}"]
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": str(world_size)}
    shared["LOCAL_WORLD_SIZE"] = str(min(world_size, 2))
    pids = [
        fork_module("disttrain_runtime.worker", arguments, shared | {"RANK": f"{r}", "LOCAL_RANK": f"{r % 2}"}, log)
        for r in range(world_size)
    ]
    if any([os.waitpid(pid, 0)[1] for pid in pids]):
        return {"error": log.read_text()[-3000:]}
    checkpoint = max((folder / "job" / "checkpoints").glob("step-*"))
    digest = hashlib.sha256()
    for name, data in sorted(read_weights(checkpoint, log).items()):
        digest.update(name.encode() + data)
    times = [float(line) for line in timestamps.read_text().split()][WARM_UP_STEPS - STEPS :]
    return {"step_seconds": (times[-1] - times[0]) / (len(times) - 1), "digest": digest.hexdigest()[:16]}


def main() -> None:
    """Serve requests until standard input is closed."""
    for module in PRELOAD:
        importlib.import_module(module)
    for line in sys.stdin:
        with tempfile.TemporaryDirectory() as folder:
            print(json.dumps(train(**json.loads(line), folder=Path(folder))), flush=True)


if __name__ == "__main__":
    main()
