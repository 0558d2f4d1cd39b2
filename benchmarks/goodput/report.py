"""Turns the finished jobs of the goodput benchmark into its figure, its table and a breakdown of each job."""

from __future__ import annotations

import json
from dataclasses import dataclass
from statistics import mean

from benchmarks import targets
from benchmarks.goodput.analysis import Counts
from benchmarks.goodput.jobs import OURS, REFERENCE, TORCHFT, TUNED
from benchmarks.report import RESULTS
from benchmarks.scripts.parts import Results
from benchmarks.scripts.results import TargetResult

FILE = RESULTS / "goodput.json"
REFERENCES = tuple(f"quiet-{REFERENCE}-{number}" for number in (1, 2, 3))
LABELS = {OURS: "disttrain", TUNED: "tuned torchrun", TORCHFT: "torchft"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """A job with kills, and the seconds of a step of torchrun without faults, as measured and at this job's time."""

    counts: Counts
    measured_step: float
    adjusted_step: float

    @property
    def share(self) -> float:
        return self.counts.useful * self.adjusted_step / self.counts.seconds

    @property
    def unadjusted_share(self) -> float:
        return self.counts.useful * self.measured_step / self.counts.seconds

    @property
    def lost_seconds(self) -> float:
        return (1 - self.share) * self.counts.seconds


def compare_job(results: Results, name: str) -> Comparison | None:
    """Compare a job with torchrun without faults, or return None if either has not run."""
    references = [results[reference] for reference in REFERENCES if reference in results]
    if name not in results or not references:
        return None
    step = mean(Counts(**job["counts"]).step_seconds for job in references)
    drift = results[name]["update_seconds"] - mean(job["update_seconds"] for job in references)
    return Comparison(counts=Counts(**results[name]["counts"]), measured_step=step, adjusted_step=step + drift)


def summarize(results: Results) -> TargetResult | None:
    """Return the result of `lost_time_vs_torchrun`, or None until its jobs have run."""
    ours, tuned = compare_job(results, OURS), compare_job(results, TUNED)
    if not (ours and tuned):
        return None
    is_exact = results[OURS]["has_undisturbed_weights"]
    value = ours.lost_seconds / tuned.lost_seconds
    return TargetResult(
        value=value, n=1, command="make bench NAME=goodput",
        ours=f"{ours.lost_seconds:.0f} s", baseline=f"{tuned.lost_seconds:.0f} s (tuned torchrun)",
        note="Without the adjustment for drift, it is "
        f"{(1 - ours.unadjusted_share) / (1 - tuned.unadjusted_share):.2f}. The sampled weights "
        f"{'equal' if is_exact else '**differ from**'} the weights of an undisturbed run.",
    )  # fmt: skip


def format_breakdown(results: Results, name: str) -> str:
    """Return a few lines that show where a job has lost its time."""
    job = results[name]
    counts = Counts(**job["counts"])
    lines = [
        f"{name} ({job['commit']}): {counts.useful:.0f} useful steps in {counts.seconds:.0f} s, "
        f"mean step {1000 * counts.step_seconds:.1f} ms, update {1000 * job['update_seconds']:.1f} ms",
        f"longest steps: {', '.join(f'{seconds} s ({step})' for step, seconds in job['longest_steps'])}",
    ]
    if comparison := compare_job(results, name):
        restarts, repeating, between = counts.divide_lost_time(comparison.adjusted_step)
        lines.append(
            f"share {comparison.share:.3f} (unadjusted {comparison.unadjusted_share:.3f}); lost {restarts:.1f} s in "
            f"restarts, {repeating:.1f} s in {counts.repeated} repeated steps, {between:.1f} s between kills"
        )
    if job["kills"]:
        for key in ("at", "first_step_seconds", "repeated"):
            lines.append(f"kills, {key + ':':20}" + "".join(f"{kill.get(key, '-'):>8}" for kill in job["kills"]))
    lines += [f"{key}: {job[key]}" for key in ("tuning", "has_undisturbed_weights") if key in job]
    if snapshot := job["status"].get("snapshot"):
        lines.append(f"last snapshot: {snapshot}")
    return "\n  ".join(lines)


def format_losses(results: Results) -> str:
    """Return the table of the time that each paced job with kills has lost, or nothing before the first one."""
    lines = []
    for name, label in LABELS.items():
        if comparison := compare_job(results, name):
            losses = (comparison.lost_seconds, *comparison.counts.divide_lost_time(comparison.adjusted_step))
            lines.append(
                f"| {label} | {len(results[name]['kills'])} | {' | '.join(f'{loss:.0f} s' for loss in losses)} "
                f"| {100 * comparison.share:.1f} % | {100 * comparison.unadjusted_share:.1f} % |"
            )
    if not lines:
        return ""
    header = "| System | Kills | Lost time | Restarts | Repeated steps | Between kills "
    lines = [f"{header}| Useful steps | Without the adjustment for drift |", "|---" * 8 + "|", *lines]
    if tuning := results.get(TUNED, {}).get("tuning"):
        # The cost is a difference between two timings, so noise can make it negative.
        cost = f"{1000 * tuning['save_seconds']:.0f} ms" if tuning["save_seconds"] > 0 else "no measurable time"
        lines += ["", f"A save of tuned torchrun cost {cost}, so its interval was {tuning['save_steps']} steps."]
    return "\n" + "\n".join(lines) + "\n\n"


def read_recorded_results() -> Results:
    """Return the jobs of the last full run."""
    return json.loads(FILE.read_text())["jobs"] if FILE.exists() else {}


def write_pages(results: Results) -> None:
    """Write the table into the benchmarks page."""
    targets.replace_block(targets.PAGE, "goodput", format_losses(results) + targets.format_version())
