"""Measure the per-step overhead of being able to recover in process.

    python -m benchmarks.recovery.recoverable_step [--megabytes 40] [--blocks 12] [--split]

Every rank of a replicated job already holds the full state, so recovery needs no copy of it. The overhead is the
heartbeat, the control thread and a snapshot of the model's buffers before each step. The variant "able" runs two ranks
as the agent starts them, and "bare" runs them without an agent and without the snapshot.

With `--split`, the model is sharded with FSDP and each rank sends its shard to its buddy every step, every tenth step
or never. A transfer that is in flight at the end of a block overlaps with the next variant's block.

All variants are alive at once and take turns of one block of steps, in a new random order in each round, so they see
the same machine load. Each ratio compares the medians of two blocks of the same round. The first step of a block is
excluded because it includes the wait for the turn.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from benchmarks import report
from dev.ports import allocate_ports
from disttrain_contract import env as contract
from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.agent.launch import MALLOC_ENV

REPLICATED, SHARDED = ("able", "bare"), ("every 1", "every 10", "never")
"""Variants to compare. The last of each tuple is the baseline."""
WORLD_SIZE = 2
BLOCK = 25
BATCH = 32
POLL_SECONDS = 0.002


class TurnTaker:
    """Lets one variant run at a time. A shared file holds the current index into a shared schedule."""

    def __init__(self, folder: Path, variant: str) -> None:
        self._file = folder / "turn"
        self._variant = variant
        self._folder = folder
        order = json.loads((folder / "order.json").read_text())
        self._slots = [i for i, name in enumerate(order) if name == variant]
        self._calls, self._seconds, self._last = -1, [], 0.0  # type: ignore[var-annotated]

    def step(self, rank: int) -> None:
        """Record the start of a step, and wait for this variant's turn if it starts a block. The warm-up is skipped."""
        number = self._calls
        self._calls = self._calls + 1
        if number < 0:
            return
        now = time.perf_counter()
        block, within = divmod(number, BLOCK)
        if within > 1:
            self._seconds[-1].append(now - self._last)
        if within == 0:
            if rank == 0 and block > 0:
                self._file.write_text(str(self._slots[block - 1] + 1))
            if rank == 0 and block == len(self._slots):
                (self._folder / f"{self._variant}.json").write_text(json.dumps(self._seconds))
            while block < len(self._slots) and int(self._file.read_text() or -1) != self._slots[block]:
                time.sleep(POLL_SECONDS)
            self._seconds.append([])
        self._last = time.perf_counter()


def build(folder: str, variant: str, megabytes: int, blocks: int) -> Any:
    """Build the task. Replicated variants use batch normalization so that the model has buffers."""
    import torch
    from torch import Tensor, nn

    from disttrain_runtime.strategies.parallel.plan import ParallelPlan
    from disttrain_runtime.task import Task

    if variant == "bare":
        ParallelPlan.save_buffers = lambda self: None  # type: ignore[method-assign]
    width = int((megabytes * 1e6 / 2 / 4 / 4) ** 0.5)  # parameters and momentum
    norm = nn.LayerNorm if variant in SHARDED else nn.BatchNorm1d
    layers = [m for _ in range(4) for m in (nn.Linear(width, width), norm(width), nn.ReLU())]
    turns = TurnTaker(Path(folder), variant)

    def loss(outputs: Tensor, _: Tensor) -> Tensor:
        turns.step(int(os.environ["RANK"]))
        return outputs.square().mean()

    samples = BATCH * BLOCK
    data = torch.utils.data.TensorDataset(torch.randn(samples, width), torch.zeros(samples))
    return Task(
        model=nn.Sequential(*layers),
        train_data=data,
        loss=loss,
        optimizer=lambda p: torch.optim.SGD(p, lr=1e-6, momentum=0.9),
        batch_size=BATCH,
        epochs=blocks + 1,  # The first step of the extra epoch ends the last block.
    )


def start_rank(variant: str, rank: int, port: int, folder: Path, megabytes: int, blocks: int, stack: ExitStack) -> Any:
    """Start one rank. The "able" variant gets a report socket and a heartbeat file, as it would from the agent."""
    args = (f"--folder={folder}", f"--variant={variant}", f"--megabytes={megabytes}", f"--blocks={blocks}")
    run = RunConfig(entrypoint="benchmarks.recovery.recoverable_step:build", args=args)
    if variant in SHARDED:
        fsdp = StrategyConfig(parallelism=Parallelism(shard="full"))
        run = replace(
            run, strategy=fsdp, buddy_every_steps=int(variant.removeprefix("every ")) if variant != "never" else 0
        )
    env = dict(os.environ) | {
        "RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(WORLD_SIZE), "OMP_NUM_THREADS": "1", **MALLOC_ENV,
        "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), contract.INCARNATION: "1",
        contract.RUN: json.dumps(asdict(run)), "DISTTRAIN_JOB": variant, "DISTTRAIN_JOB_UID": variant,
    }  # fmt: skip
    fds: list[int] = []
    if variant == "able":
        from disttrain_runtime.rank.heartbeat import PAGE

        page = folder / f"heartbeat-{rank}"
        page.write_bytes(bytes(PAGE))
        agent_socket, rank_socket = socket.socketpair()
        threading.Thread(target=lambda: list(iter(lambda: agent_socket.recv(65536), b"")), daemon=True).start()
        stack.callback(agent_socket.close)
        stack.enter_context(rank_socket)
        fds = [rank_socket.fileno()]
        env |= {contract.REPORT_FD: str(rank_socket.fileno()), contract.HEARTBEAT_FILE: str(page)}
    with (folder / f"{variant}-{rank}.log").open("w") as log:
        return subprocess.Popen(
            [sys.executable, "-m", "disttrain_runtime.worker"], env=env, pass_fds=fds, stdout=log, stderr=log
        )


def measure(variants: Sequence[str], megabytes: int, blocks: int, seed: int) -> dict[str, list[list[float]]]:
    """Return the step times in seconds, by variant and block."""
    rng = random.Random(seed)
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        (folder / "order.json").write_text(
            json.dumps([a for _ in range(blocks) for a in rng.sample(variants, len(variants))])
        )
        (folder / "turn").write_text("0")
        ports = dict(zip(variants, allocate_ports(len(variants)), strict=True))
        ranks = [
            start_rank(variant, rank, ports[variant], folder, megabytes, blocks, stack)
            for variant in variants
            for rank in range(WORLD_SIZE)
        ]
        stack.callback(lambda: [process.kill() for process in ranks])
        while not all((folder / f"{variant}.json").exists() for variant in variants):
            if failed := [p for p in ranks if p.poll() not in (None, 0)]:
                logs = "".join(path.read_text() for path in folder.glob("*.log"))
                raise SystemExit(f"a rank exited with code {failed[0].returncode}:\n{logs}")
            time.sleep(0.1)
        for process in ranks:
            process.wait()
        return {variant: json.loads((folder / f"{variant}.json").read_text()) for variant in variants}


def block_medians(seconds: dict[str, list[list[float]]]) -> dict[str, list[float]]:
    """Return the median step time of each block."""
    return {variant: [statistics.median(block) for block in blocks if block] for variant, blocks in seconds.items()}


def block_ratios(seconds: dict[str, list[list[float]]]) -> dict[str, list[float]]:
    """Return each block's median divided by the baseline's median in the same round."""
    *variants, base = medians = block_medians(seconds)
    return {variant: [x / y for x, y in zip(medians[variant], medians[base], strict=True)] for variant in variants}


def build_report(results: dict[str, Any]) -> report.Report:
    """Tabulate the step time of each variant relative to the baseline."""
    medians = block_medians(results["seconds"])
    ratios = block_ratios(results["seconds"])
    base = list(medians)[-1]
    rows: list[tuple[object, ...]] = []
    for variant, steps in medians.items():
        low, median, high = statistics.quantiles(ratios[variant], n=4) if variant in ratios else (1.0, 1.0, 1.0)
        rows.append(
            (
                variant,
                len(steps),
                f"{1000 * statistics.median(steps):.0f} ms",
                f"{median:.3f}",
                f"{low:.3f} to {high:.3f}",
            )
        )
    return report.Report(
        columns=("variant", "blocks", "median step", f"× {base}", "quartiles"), rows=rows, groups=ratios,
        label=f"median step time of a block, relative to {base!r}",
    )  # fmt: skip


def main() -> None:
    """Run the benchmark, print a table and write the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=40)
    parser.add_argument("--blocks", type=int, default=12)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--split", action="store_true", help="measure a sharded model with buddy copies")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    variants = SHARDED if options.split else REPLICATED
    results = measure(variants, options.megabytes, options.blocks, options.seed)
    medians = block_medians(results)
    ratios = block_ratios(results)
    base = variants[-1]
    about = vars(options) | {"steps": BLOCK, "world": WORLD_SIZE, "cores": os.cpu_count(), "load": round(load, 1)}
    summary: dict[str, Any] = {
        variant: {"step_median": round(statistics.median(medians[variant]), 5)} for variant in variants
    }
    for variant, variant_ratios in ratios.items():
        low, median, high = statistics.quantiles(variant_ratios, n=4)
        steps = sum(results[variant], [])
        base_steps = sum(results[base], [])
        summary[variant] |= {
            "ratio_median": round(median, 4), "ratio_q1": round(low, 4), "ratio_q3": round(high, 4),
            "median_of_all_steps_ratio": round(statistics.median(steps) / statistics.median(base_steps), 4),
            "mean_of_all_steps_ratio": round(statistics.mean(steps) / statistics.mean(base_steps), 4),
        }  # fmt: skip
    result = {
        "about": about, "summary": summary, "ratios": {a: [round(r, 4) for r in rs] for a, rs in ratios.items()},
        "seconds": {variant: [[round(s, 6) for s in block] for block in blocks] for variant, blocks in results.items()},
    }  # fmt: skip
    print(report.table(build_report(result)))
    report.write(f"recoverable_step{'_split' if options.split else ''}", result, build_report(result))


if __name__ == "__main__":
    main()
