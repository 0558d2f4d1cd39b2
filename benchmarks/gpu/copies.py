"""Takes snapshots of one rank on a GPU and restores one, and prints the measurements as JSON.

The simulated GPU counts bytes, and a real one is timed.
"""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from disttrain_runtime.checkpoint.memory_file import Label
from disttrain_runtime.recovery.snapshots.deferred import DeferredState
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.recovery.state.rank_state import export_weights, load_weights
from disttrain_runtime.serialization.packed import FlatState, PackedState

TRIALS = 7
_WIDTH = 4096


class Rank:
    """A model whose weights have 64 MiB in each layer, with the file of its snapshots."""

    def __init__(self, num_layers: int) -> None:
        self.device = torch.device(0)
        self.model = torch.nn.Sequential(
            *(torch.nn.Linear(_WIDTH, _WIDTH, bias=False, device=self.device) for _ in range(num_layers))
        )
        self.file = StateFile(can_pin=True)
        self.state = FlatState({"state": export_weights(self.model)})
        self.packed = PackedState(self.state)

    def hash_state(self) -> DeferredState:
        """Do the work of the sync point."""
        return DeferredState(self.state, set(self.state.tensors), (), self.device)

    def copy(self, state: DeferredState) -> None:
        """Do the work for which the optimizer waits."""
        with state.use_own_stream():
            state.write(self.file, self.packed, lambda: None)
            state.finish_writes()
        if state.rejected:
            raise RuntimeError("the copy of an unchanged tensor has been rejected")

    def restore(self) -> None:
        """Load the last copy into the model."""
        self.file.complete(self.packed, Label())
        load_weights(self.model, self.file.read()["state"])


def count_bytes(rank: Rank) -> dict[str, Any]:
    """Return the size of the state, and how many bytes of a snapshot and of a restore have passed through the CPU."""
    simulator: Any = torch.get_device_module()
    counts: dict[str, Any] = {"bytes": rank.packed.tensor_bytes}
    for name, action in {"snapshot": lambda: rank.copy(rank.hash_state()), "restore": rank.restore}.items():
        _, before = simulator.count_transferred_bytes()
        action()
        counts[name] = simulator.count_transferred_bytes()[1] - before
    return counts


def measure_seconds(action: Callable[[], object]) -> float:
    """Return how long an action and its kernels take."""
    torch.accelerator.synchronize()
    began = time.perf_counter()
    action()
    torch.accelerator.synchronize()
    return time.perf_counter() - began


def time_copies(rank: Rank) -> dict[str, Any]:
    """Return the seconds of snapshots, in turn with one plain copy of as many bytes into pinned memory."""
    source = torch.empty(rank.packed.tensor_bytes, dtype=torch.uint8, device=rank.device)
    pinned = torch.empty(source.shape, dtype=torch.uint8, pin_memory=True)
    first = measure_seconds(partial(rank.copy, rank.hash_state()))  # This one also registers the file.
    ours, plain = [], []
    for _ in range(TRIALS):
        ours.append(measure_seconds(partial(rank.copy, rank.hash_state())))
        plain.append(measure_seconds(partial(pinned.copy_, source, non_blocking=True)))
    restore = measure_seconds(rank.restore)
    driver = subprocess.check_output(["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"], text=True)
    hardware = f"{torch.get_device_module().get_device_name()}, driver {driver.split()[0]}, torch {torch.__version__}"
    return {"bytes": source.nbytes, "first": first, "ours": ours, "plain": plain, "restore": restore, "on": hardware}


if __name__ == "__main__":
    print(json.dumps(count_bytes(Rank(2)) if hasattr(torch, "simgpu") else time_copies(Rank(32))))
