"""Draws the loss of a resized job over the loss of an undisturbed one, for the guide."""

from __future__ import annotations

import json

import matplotlib
from matplotlib import pyplot

from benchmarks.report import RESULTS
from dev.access import REPOSITORY


def main() -> None:
    """Write the picture from the recorded losses."""
    matplotlib.use("Agg")
    curves = json.loads((RESULTS / "spot_loss.json").read_text())
    steps = curves["steps"]
    figure, axis = pyplot.subplots(figsize=(8, 3.6))
    axis.plot(steps, curves["undisturbed"], color="0.7", linewidth=4, label="torchrun with 4 ranks")
    axis.plot(steps, curves["resized"], color="tab:blue", linewidth=1, label="Elastic job")
    ends = [*(first for first, _ in curves["sizes"][1:]), steps[-1]]
    for (first, workers), end in zip(curves["sizes"], ends, strict=True):
        axis.axvspan(first, end, color="tab:orange", alpha=0.1 * (4 - workers), linewidth=0)
        axis.text((first + end) / 2, 1.02, workers, ha="center", transform=axis.get_xaxis_transform())
    axis.text(-0.03, 1.02, "Workers", ha="right", transform=axis.transAxes)
    axis.set(xlabel="Step", ylabel="Loss", xlim=(0, steps[-1]))
    axis.legend()
    figure.tight_layout()
    figure.savefig(REPOSITORY / "benchmarks/results/spot_loss.png", dpi=110)


if __name__ == "__main__":
    main()
