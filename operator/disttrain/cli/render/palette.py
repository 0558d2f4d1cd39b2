"""The CLI's colors. Color never carries meaning alone: the colored text states it too."""

from __future__ import annotations

TONES = {"good": "green", "bad": "yellow", "": ""}
STATES = {
    "Succeeded": "green", "Running": "cyan", "Failed": "red", "Restarting": "yellow", "Suspended": "magenta",
    "Suspending": "magenta", "Pending": "dim", "Starting": "dim", "Deleting": "dim", "Preparing": "dim",
    "Queued": "dim", "Uploading": "cyan",
}  # fmt: skip
RANKS = (
    "cyan",
    "green",
    "yellow",
    "magenta",
    "blue",
    "bright_cyan",
    "bright_green",
    "bright_yellow",
    "bright_magenta",
    "bright_blue",
)


def state_style(state: str) -> str:
    """Return the style of a job state. States that are not listed indicate a problem."""
    return STATES.get(state, "yellow")


def rank_style(rank: int | None) -> str:
    """Return the color of a rank, which is the same in every run."""
    return RANKS[rank % len(RANKS)] if rank is not None else "dim"
