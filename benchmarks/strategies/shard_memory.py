"""`shard_peak_memory`: the peak memory of a sharded rank, relative to hand-written FSDP2 with meta initialization.

The figure is the highest resident set size of any rank over its whole life, including Python and torch.
An in-memory file counts with all its pages, whether or not the rank has them mapped. The page cache does not count.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from dev.access import REPOSITORY
from dev.ports import allocate_port
from disttrain_contract import env as contract
from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.agent.launching.launch import MALLOC_ENV

OURS = "ours"
BASELINE = "FSDP2"
DEFAULTS = "ours with checkpoints and snapshots"
RANKS = 4
BLOCKS = 30
PAIRS = 2
BLOCK_MEGABYTES = 2 * 2049 * 2048 * 4 / 1e6
LIMIT = 1.15
TIMEOUT_SECONDS = 600
_MODULE = "benchmarks.strategies.shard_memory_ranks"

Sample = Mapping[str, Any]


def make_environment(arm: str, blocks: int, directory: Path) -> dict[str, str]:
    """Return the variables of one system. The baseline returns freed memory at once, which is its best setting."""
    if arm == BASELINE:
        return {"MALLOC_MMAP_THRESHOLD_": "65536"}
    has_defaults = arm == DEFAULTS
    run = {
        "entrypoint": f"{_MODULE}:build",
        "args": [f"--blocks={blocks}"],
        "strategy": asdict(StrategyConfig(parallelism=Parallelism(shard="full"))),
        "checkpoint": {"every_steps": 2 if has_defaults else None, "keep": 1},
        "snapshot_every_steps": 1 if has_defaults else None,
        "recovers_from_memory": has_defaults,
    }
    volume = {contract.JOB_DIR: str(directory / "job")} if has_defaults else {}
    identity = {"DISTTRAIN_JOB": "memory", "DISTTRAIN_JOB_UID": "memory"}
    return {contract.RUN: json.dumps(run), "THP_MEM_ALLOC_ENABLE": "1", **MALLOC_ENV, **identity, **volume}


def measure(arm: str, blocks: int) -> Sample:
    """Run one system, and return the peak of each rank in megabytes."""
    port = allocate_port()
    command = [sys.executable, "-m", _MODULE, *([str(blocks)] if arm == BASELINE else [])]
    with create_work_directory() as directory, ExitStack() as stack:
        environment = {
            **os.environ, **make_environment(arm, blocks, directory), "WORLD_SIZE": str(RANKS), "OMP_NUM_THREADS": "1",
            "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "GLOO_SOCKET_IFNAME": "lo",
            "CUDA_VISIBLE_DEVICES": "", "PYTHONPATH": f"{REPOSITORY}{os.pathsep}{REPOSITORY / 'trainer_image'}",
        }  # fmt: skip
        logs = [directory / f"rank-{rank}.log" for rank in range(RANKS)]
        processes = []
        for rank, path in enumerate(logs):
            log = stack.enter_context(path.open("w"))
            variables = {"RANK": str(rank), "LOCAL_RANK": str(rank)}
            processes.append(subprocess.Popen(command, env=environment | variables, stdout=log, stderr=log))
            stack.callback(processes[-1].kill)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        for process, path in zip(processes, logs, strict=True):
            if process.wait(deadline - time.monotonic()):
                raise SystemExit(f"{arm} failed:\n{path.read_text()}")
        outputs = [path.read_text() for path in logs]
        if "snapshots are off" in outputs[0]:
            raise SystemExit(f"{arm} ran without its snapshots:\n{outputs[0]}")
        peaks = [int(re.findall(r"peak bytes: (\d+)", output)[-1]) / 1e6 for output in outputs]
    print(f"{arm}, {blocks * BLOCK_MEGABYTES:.0f} MB of weights: {max(peaks):.0f} MB", flush=True)
    return {"arm": arm, "blocks": blocks, "megabytes": peaks}


def measure_all(blocks: int, pairs: int) -> list[Sample]:
    """Run the pairs in alternating order, and then the defaults once."""
    samples = [measure(arm, blocks) for pair in range(pairs) for arm in (OURS, BASELINE)[:: -1 if pair % 2 else 1]]
    return [*samples, measure(DEFAULTS, blocks)]


def find_peak(samples: Sequence[Sample], arm: str, blocks: int) -> float:
    """Return the median over the runs of the highest peak of a rank, in megabytes."""
    return statistics.median(max(s["megabytes"]) for s in samples if (s["arm"], s["blocks"]) == (arm, blocks))


def summarize(samples: Sequence[Sample], blocks: int) -> TargetResult:
    """Compare the two systems, and describe the additions."""
    ours = find_peak(samples, OURS, blocks)
    baseline = find_peak(samples, BASELINE, blocks)
    defaults = find_peak(samples, DEFAULTS, blocks)
    return TargetResult(
        value=ours / baseline,
        target=f"<= {LIMIT}",
        met=ours / baseline <= LIMIT,
        ours=f"{ours:.0f} MB",
        baseline=f"{baseline:.0f} MB (FSDP2)",
        n=sum(sample["arm"] == BASELINE for sample in samples),
        note=f"{_describe_model(blocks)} With checkpoints and snapshots, which are the default: {defaults:.0f} MB.",
        command="make bench NAME=shard-memory",
    )


def _describe_model(blocks: int) -> str:
    return f"{RANKS} ranks, AdamW, {blocks * BLOCK_MEGABYTES:.0f} MB of weights."


def build_report(samples: Sequence[Sample]) -> Report:
    """Present the peak of each system."""
    groups: dict[str, list[float]] = {}
    for sample in samples:
        label = f"{sample['arm']}, {sample['blocks'] * BLOCK_MEGABYTES:.0f} MB of weights"
        groups.setdefault(label, []).extend(sample["megabytes"])
    return Report(
        columns=["System", "Lowest peak of a rank (MB)", "Highest peak of a rank (MB)"],
        rows=[[label, round(min(peaks)), round(max(peaks))] for label, peaks in groups.items()],
        groups=groups,
        label="Peak resident memory of a rank (MB)",
    )


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--blocks", type=int, default=BLOCKS, help=f"of 33.6 MB each; only {BLOCKS} is recorded")
    parser.add_argument("--pairs", type=int, default=PAIRS, help=f"only {PAIRS} is recorded")
    options = parser.parse_args()
    is_full_run = (options.blocks, options.pairs) == (BLOCKS, PAIRS)
    samples = measure_all(options.blocks, options.pairs)
    result = summarize(samples, options.blocks)
    publish("shard_peak_memory", samples, build_report(samples), result, is_full_run=is_full_run)


if __name__ == "__main__":
    main()
