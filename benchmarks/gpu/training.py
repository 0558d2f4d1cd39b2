"""Measures `gpu_snapshot_cost`, `gpu_kill_cost` and `gpu_step_time` with whole jobs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import mean

from benchmarks.gpu import jobs
from benchmarks.scripts.results import TargetResult
from benchmarks.targets import is_met

COMMAND = "make bench NAME=gpu"
SECONDS = 16.0


def measure_training(seconds: float) -> Iterator[tuple[str, TargetResult]]:
    """Yield each target as soon as its jobs have run, so that an interrupted run keeps its results."""
    plain = jobs.time_torchrun("llama", seconds)
    save, interval, rival_kills = jobs.time_rival(seconds, plain)
    snapshot = jobs.time_snapshot(seconds, plain)
    texts = f"{1e3 * snapshot:.0f} ms", f"{1e3 * save:.0f} ms (`async_save`)"
    yield "gpu_snapshot_cost", _build_result(snapshot / save, "<= 0.5", *texts, jobs.SAVES, "")

    step, kills = jobs.time_defaults("llama", seconds, has_kills=True)
    texts = _format_kills(kills), f"{_format_kills(rival_kills)}, torchrun with `async_save`"
    note = f"The rival's interval was {interval:.1f} s."
    yield "gpu_kill_cost", _build_result(mean(kills) / mean(rival_kills), "<= 0.5", *texts, jobs.KILLS, note)

    steps = {"llama": (step, plain)}
    for program in ("trainer", "resnet"):
        steps[program] = jobs.time_defaults(program, seconds)[0], jobs.time_torchrun(program, seconds)
    ratios = {program: ours / theirs for program, (ours, theirs) in steps.items()}
    worst = max(ratios, key=ratios.__getitem__)
    texts = f"{1e3 * steps[worst][0]:.1f} ms ({worst})", f"{1e3 * steps[worst][1]:.1f} ms (torchrun)"
    note = " ".join(f"{program}: {ratios[program]:.3f} of {1e3 * steps[program][1]:.1f} ms." for program in steps)
    yield "gpu_step_time", _build_result(ratios[worst], "<= 1.02", *texts, 1, note)


def _format_kills(seconds: Sequence[float]) -> str:
    return f"{mean(seconds):.1f} s ({min(seconds):.1f} to {max(seconds):.1f})"


def _build_result(value: float, target: str, ours: str, baseline: str, n: int, note: str) -> TargetResult:
    met = is_met(value, target)
    return TargetResult(
        value=value, target=target, met=met, ours=ours, baseline=baseline, n=n, note=note, command=COMMAND
    )
