"""Measure how long a checkpoint blocks training, compared with a memory copy, torch.save and torch's DCP.

    python -m benchmarks.checkpoint.stall [--megabytes 400] [--rounds 15]

Every method saves the same model and AdamW state to the same disk and flushes it. Single-threaded training steps follow
each save until the checkpoint is durable, and for at least two steps. The results are:

    stall    Time that the training thread is blocked: the save call, plus any wait before the first update.
    cost     Extra time compared with as many steps without a save. It includes contention for cores and memory.
    durable  Time until the checkpoint is on disk.

Each method is warmed up once to exclude first page faults. The methods then run in a new random order in each round,
with the disk synced in between. No sample is discarded. "quiet" is a control that saves nothing. "ours" copies the
optimizer state while the next step computes gradients, and "ours, at once" copies everything in the save call.

DCP uses its best CPU settings in torch 2.15: a reused `async_stager`, with shared memory for the process-based
checkpointer and plain memory for the thread-based one. Background staging needs CUDA, so the staging copy counts toward
DCP's stall, as our copy counts toward ours.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

from dev.ports import allocate_port
from disttrain_contract.messages import Checkpoint
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import CheckpointMetadata, Fingerprint, ParameterShape, Sampling
from disttrain_runtime.checkpoint.saver import Saver
from disttrain_runtime.checkpoint.volume import Volume

RESULTS = Path(__file__).parents[1] / "results"
WIDTH = 1024
"""Layer width. Each weight has 4.2 MB, which gives about a hundred of them at 400 MB."""
MATMULS_PER_STEP = 600
"""Products of 256 x 256 matrices per step: about 0.2 s on one core, which is long for this state size."""


def no_op() -> None:
    """Return at once."""


@dataclass(frozen=True)
class PendingSave:
    """Handle of a save that has started."""

    finish: Callable[[], object] = no_op
    """Blocks until the checkpoint is on disk."""
    wait_for_copy: Callable[[], object] = no_op
    """Blocks until the state may be modified. Called before an update."""
    done: Callable[[], bool] = lambda: True


SaveMethod = Callable[[int], PendingSave]
"""Starts saving the given step."""


def make_state(megabytes: int) -> dict[str, Any]:
    """Return the state of linear layers after one AdamW step: one third weights and two thirds moments."""
    layers = max(1, round(megabytes * 1e6 / (3 * 4 * (WIDTH * WIDTH + WIDTH))))
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(layers)))
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model.parameters():
        parameter.grad = torch.full_like(parameter, 1e-3)
    optimizer.step()
    optimizer.zero_grad(set_to_none=True)
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def list_tensors(state: Any) -> list[Tensor]:
    """Return all tensors in a nested structure."""
    if isinstance(state, Tensor):
        return [state]
    values = state.values() if isinstance(state, dict) else state if isinstance(state, list | tuple) else ()
    return [tensor for value in values for tensor in list_tensors(value)]


def memcpy(state: dict[str, Any]) -> SaveMethod:
    """Return the lower bound: a copy of each tensor into memory that is already paged in."""
    pairs = [(tensor, torch.zeros_like(tensor).fill_(1)) for tensor in list_tensors(state)]

    def begin(_: int) -> PendingSave:
        for source, target in pairs:
            target.copy_(source)
        return PendingSave()

    return begin


def disttrain_save(state: dict[str, Any], folder: Path, deferred_keys: Collection[str]) -> SaveMethod:
    """Return disttrain's asynchronous saver, which copies the entries in `deferred_keys` in the background."""
    parameters = tuple(
        ParameterShape(n, str(t.dtype).removeprefix("torch."), tuple(t.shape)) for n, t in state["model"].items()
    )
    sampling = Sampling(seed=0, randomness="r", samples=1, batch_size=1)
    fingerprint = Fingerprint(parameters=parameters, optimizer="AdamW")
    volume = Volume(folder)
    fence = Fence(folder, FenceHolder("uid", 1))
    volume.create()
    fence.claim()
    saver = Saver(volume, fence, keep=1, asynchronous=True, committed=None, rejected=())
    saver.prepare(state)

    def finish() -> None:
        (event,) = saver.finish()
        assert isinstance(event, Checkpoint), event

    def begin(step: int) -> PendingSave:
        metadata = CheckpointMetadata(
            job="job", step=step, world_size=1, epoch=0, position=0, sampling=sampling, fingerprint=fingerprint
        )  # fmt: skip
        saver.save(state, metadata, deferred_keys)
        return PendingSave(finish, saver.wait_for_copy, lambda: not saver.is_busy)

    return begin


def torch_save(state: dict[str, Any], folder: Path) -> SaveMethod:
    """Return a crash-safe torch.save: write, fsync, rename."""
    folder.mkdir()

    def begin(step: int) -> PendingSave:
        with (folder / "draft").open("wb") as file:
            torch.save(state, file)
            file.flush()
            os.fsync(file.fileno())
        (folder / "draft").replace(folder / "checkpoint.pt")
        return PendingSave()

    return begin


def dcp_async(state: dict[str, Any], folder: Path, kind: AsyncCheckpointerType) -> SaveMethod:
    """Return torch.distributed.checkpoint.async_save with a reused stager."""
    shared = kind is AsyncCheckpointerType.PROCESS
    stager = DefaultStager(
        StagingOptions(
            use_pinned_memory=False, use_shared_memory=shared, use_async_staging=False, use_non_blocking_copy=False
        )
    )

    def begin(step: int) -> PendingSave:
        path = folder / f"step-{step}"
        writer = dcp.FileSystemWriter(path, sync_files=True)
        future = dcp.async_save(state, storage_writer=writer, async_checkpointer_type=kind, async_stager=stager)

        def finish() -> None:
            future.result()  # type: ignore[union-attr]
            shutil.rmtree(path)

        return PendingSave(finish, done=future.done)  # type: ignore[union-attr]

    return begin


def dcp_default(state: dict[str, Any], folder: Path) -> SaveMethod:
    """Return async_save with its defaults: a thread, and new memory for every checkpoint."""

    def begin(step: int) -> PendingSave:
        path = folder / f"step-{step}"
        future = dcp.async_save(state, checkpoint_id=path)

        def finish() -> None:
            future.result()  # type: ignore[union-attr]
            shutil.rmtree(path)

        return PendingSave(finish, done=future.done)  # type: ignore[union-attr]

    return begin


class SyntheticStep:
    """Stands in for the forward and backward pass with single-threaded work that mostly fits in the cache."""

    def __init__(self) -> None:
        self._left = torch.randn(256, 256)
        self._right = torch.randn(256, 256)

    def step(self) -> float:
        """Run one step and return its duration in seconds."""
        start = time.perf_counter()
        for _ in range(MATMULS_PER_STEP):
            torch.mm(self._left, self._right)
        return time.perf_counter() - start


def time_save(method: SaveMethod, number: int, work: SyntheticStep) -> dict[str, float]:
    """Time one save and the training steps that overlap with it."""
    start = time.perf_counter()
    save = method(number)
    stall = time.perf_counter() - start
    work.step()
    wait_start = time.perf_counter()
    save.wait_for_copy()
    stall += time.perf_counter() - wait_start
    steps = 1
    while steps < 2 or not save.done():
        work.step()
        steps += 1
    trained = time.perf_counter() - start
    save.finish()
    return {"stall": stall, "trained": trained, "steps": steps, "durable": time.perf_counter() - start}


def measure(methods: dict[str, SaveMethod], rounds: int, seed: int) -> dict[str, dict[str, list[float]]]:
    """Return the samples in seconds by method. Round 0 is a warm-up, and a control step is timed before each save."""
    rng = random.Random(seed)
    work = SyntheticStep()
    samples: dict[str, dict[str, list[float]]] = {name: {"stall": [], "cost": [], "durable": []} for name in methods}
    for number in range(rounds + 1):
        for name in rng.sample(list(methods), len(methods)):
            os.sync()
            control_seconds = statistics.median(work.step() for _ in range(3))
            timing = time_save(methods[name], number, work)
            if number:
                samples[name]["stall"].append(timing["stall"])
                samples[name]["cost"].append(timing["trained"] - timing["steps"] * control_seconds)
                samples[name]["durable"].append(timing["durable"])
        print(f"round {number} of {rounds}", file=sys.stderr, flush=True)
    return samples


def summarize(samples: dict[str, dict[str, list[float]]]) -> dict[str, dict[str, float]]:
    """Return the medians and quartiles of each method, and its stall relative to disttrain's."""
    base = statistics.median(samples["ours"]["stall"])
    table = {}
    for name, seconds in samples.items():
        low, median, high = statistics.quantiles(seconds["stall"], n=4)
        table[name] = {
            "stall_median": round(median, 4),
            "stall_q1": round(low, 4),
            "stall_q3": round(high, 4),
            "cost_median": round(statistics.median(seconds["cost"]), 4),
            "durable_median": round(statistics.median(seconds["durable"]), 4),
            "times_ours": round(median / base, 2),
        }
    return table


def plot(samples: dict[str, dict[str, list[float]]], title: str, path: Path) -> None:
    """Plot every stall as a dot and the median as a bar."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(figsize=(7, 3))
    for position, (_, seconds) in enumerate(samples.items()):
        axes.barh(position, statistics.median(seconds["stall"]), color="#9db4c0", height=0.6)
        axes.plot(seconds["stall"], [position] * len(seconds["stall"]), "o", color="#253237", markersize=3, alpha=0.6)
    axes.set_yticks(range(len(samples)), list(samples))
    axes.set_xscale("log")
    axes.set_xlabel("seconds that training waits")
    axes.set_title(title, fontsize=10)
    figure.tight_layout()
    figure.savefig(path, dpi=150)


def init_single_rank_group() -> None:
    """Create a process group of one rank. DCP needs a group, and its writer process needs a port."""
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(allocate_port())}
    dist.init_process_group("gloo", rank=0, world_size=1)


def main() -> None:
    """Run the benchmark, print a table and write the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=400)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--folder", type=Path, default=None, help="directory on the disk to measure (default: $TMPDIR)")
    options = parser.parse_args()
    torch.set_num_threads(1)
    init_single_rank_group()
    state = make_state(options.megabytes)
    size = sum(tensor.nbytes for tensor in list_tensors(state))
    load = os.getloadavg()[0]
    with tempfile.TemporaryDirectory(dir=options.folder) as name:
        folder = Path(name)
        methods: dict[str, SaveMethod] = {
            "memcpy": memcpy(state),
            "quiet": lambda _: PendingSave(),
            "ours": disttrain_save(state, folder / "ours", {"optimizer"}),
            "ours, at once": disttrain_save(state, folder / "once", ()),
            "DCP async, process": dcp_async(state, folder / "process", AsyncCheckpointerType.PROCESS),
            "DCP async, thread": dcp_async(state, folder / "thread", AsyncCheckpointerType.THREAD),
            "DCP async, default": dcp_default(state, folder / "default"),
            "torch.save + fsync": torch_save(state, folder / "torch"),
        }
        samples = measure(methods, options.rounds, options.seed)
    table = summarize(samples)
    print(f"{size / 1e6:.0f} MB in {len(list_tensors(state))} tensors, n={options.rounds}, load {load:.1f}")
    for method, row in table.items():
        print(f"{method:<20}" + "".join(f"  {column} {value:>8}" for column, value in row.items()))
    RESULTS.mkdir(exist_ok=True)
    about = {"bytes": size, "tensors": len(list_tensors(state)), "rounds": options.rounds, "seed": options.seed}
    about |= {
        "torch": torch.__version__,
        "cores": os.cpu_count(),
        "load": [round(load, 1), round(os.getloadavg()[0], 1)],
    }
    result = {"about": about, "summary": table, "seconds": samples}
    (RESULTS / "checkpoint_stall.json").write_text(json.dumps(result, indent=1) + "\n")
    plot(samples, f"Checkpoint of {size / 1e6:.0f} MB: stall", RESULTS / "checkpoint_stall.png")


if __name__ == "__main__":
    main()
