"""Turns the samples of `goodput_under_faults` into its result, its plot and its block on the benchmarks page."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.goodput.analysis import RANKS, Counts, compute_best_interval, model_steps_per_hour
from benchmarks.scripts.results import TargetResult
from benchmarks.snapshots.price import compute_interval
from benchmarks.targets import is_met

Results = dict[str, Any]
NAME = "goodput_under_faults"
TARGET = ">= 0.9"
REFERENCE = "torchrun without faults"
OURS = "disttrain"
TUNED = "tuned torchrun"
TORCHFT = "torchft"
ARMS = (OURS, TUNED, TORCHFT)


def list_counts(results: Results, arm: str) -> list[Counts]:
    """Return the counts of each job of a system."""
    return [Counts(**sample["counts"]) for sample in results["samples"] if sample["arm"] == arm]


def sum_counts(results: Results) -> dict[str, Counts]:
    """Return the totals of each system."""
    return {arm: sum(list_counts(results, arm), Counts()) for arm in (REFERENCE, *ARMS)}


def summarize(results: Results) -> TargetResult:
    """Return the row of the target, which also requires more steps than those of tuned torchrun."""
    rates = {arm: counts.steps_per_hour for arm, counts in sum_counts(results).items()}
    shares = {arm: rate / rates[REFERENCE] for arm, rate in rates.items()}
    return TargetResult(
        value=shares[OURS],
        target=TARGET,
        met=is_met(shares[OURS], TARGET) and shares[OURS] > shares[TUNED],
        ours=f"{rates[OURS]:,.0f} steps/h",
        baseline=f"{rates[REFERENCE]:,.0f} steps/h ({REFERENCE})",
        n=1,
        note=f"It must also be above tuned torchrun's {shares[TUNED]:.3f}. torchft has {shares[TORCHFT]:.3f}.",
        command="make bench NAME=goodput",
    )


def format_block(results: Results) -> str:
    """Return the Markdown for the benchmarks page."""
    totals = sum_counts(results)
    lines = [
        f"![Useful steps per hour against the failure rate](../../benchmarks/results/{NAME}.png)",
        "",
        "| System | Kills | Useful steps per hour | Share | A step between failures | A kill costs |",
        "|---" * 6 + "|",
    ]
    for arm, counts in totals.items():
        share = counts.steps_per_hour / totals[REFERENCE].steps_per_hour
        cost = f"{counts.seconds_per_kill:.1f} s" if counts.kills else ""
        lines.append(
            f"| {arm} | {counts.kills} | {counts.steps_per_hour:,.0f} | {100 * share:.1f} % "
            f"| {1000 * counts.step_seconds:.0f} ms | {cost} |"
        )
    rates = [counts.steps_per_hour for counts in list_counts(results, REFERENCE)]
    tuning = results["tuning"]
    lines += [
        "",
        "The points and the table are measured, in one run. **The curves are modelled.**",
        f"The {len(rates)} jobs without faults ranged from {min(rates):,.0f} to {max(rates):,.0f} steps per hour, "
        "which shows the noise of the machine.",
        f"Tuned torchrun saved every {tuning['save_steps']} steps, at {tuning['save_seconds']:.2f} s each.",
        f"Our target of 90 % and more than tuned torchrun is {'met' if summarize(results).met else '**not met**'}.",
    ]
    return "\n" + "\n".join(lines) + "\n\n"


def plot(results: Results, file: Path) -> None:
    """Draw the measured points and the modelled curves."""
    from matplotlib.figure import Figure

    totals = sum_counts(results)
    snapshots = filter(None, (sample["facts"].get("snapshot") for sample in results["samples"]))
    pause = median(snapshot["pauseSeconds"] for snapshot in snapshots)
    costs = {OURS: pause, TUNED: results["tuning"]["save_seconds"], TORCHFT: 0.0}
    rates = [totals[OURS].kills_per_hour * i / 100 for i in range(1, 201)]
    figure = Figure(figsize=(9, 3.6), layout="constrained")
    axis = figure.subplots()
    axis.plot(0, totals[REFERENCE].steps_per_hour, "k*", markersize=11, label=REFERENCE)
    hollow: dict[str, Any] = {"markersize": 11, "fillstyle": "none", "markeredgewidth": 1.5}  # The points may overlap.
    for arm, style in zip(ARMS, ("C0o", "C1s", "C2^"), strict=True):
        rule = partial(compute_interval if arm == OURS else compute_best_interval, costs[arm])
        curve = [model_steps_per_hour(totals[arm], costs[arm], rule, rate) for rate in rates]
        axis.plot(rates, curve, "--", color=style[:2], linewidth=1.2)
        for counts in list_counts(results, arm):
            axis.plot(counts.kills_per_hour, counts.steps_per_hour, style, markersize=4, alpha=0.5)
        axis.plot(totals[arm].kills_per_hour, totals[arm].steps_per_hour, style, label=arm, **hollow)
    axis.plot([], [], "o", color="gray", label="measured, whole run", **hollow)
    axis.plot([], [], "o", color="gray", markersize=4, alpha=0.5, label="measured, one segment")
    axis.plot([], [], "--", color="gray", label="modelled")
    title = f"A DDP loop with {results['settings']['megabytes']} MB of state on {RANKS} CPU ranks"
    axis.set(title=title, xlabel="killed ranks per hour", ylabel="useful steps per hour")
    axis.set_ylim(0, 1.05 * axis.get_ylim()[1])
    axis.grid(alpha=0.3)
    figure.legend(loc="outside right center")
    figure.savefig(file, dpi=110)
