"""Draws the habits, the client and the fault of a script from a seed. `source` turns the recipe into code. Pure."""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass, replace

STEPS, EPOCH_STEPS = 24, 4
"""The length of a training call, and the interval of its saves."""
TIME_SCALE = 1 / 20
"""The factor for the waits of the scripts and for the time limits of disttrain."""
FRAMEWORKS = ("trainer", "lightning")
HABITS = {
    "shared": ("board", "table", "sibling"),
    "trigger": ("save", "stop", "requeue"),
    "folder": ("fresh", "refused", "cleared", "dated"),
    "log": ("w", "a", "header"),
    "saves": ("best", "renamed-best", "pruned", "shifted"),
    "sweep": ("all", "unfinished"),
    "wait": ("once", "twice"),
    "queue": ("spool", "service"),
    "divergence": ("stopped", "ignored"),
    "resume": ("direct", "atomic"),
}
"""The variants of each habit."""
_CLIENT_WEIGHTS = {"loop": 56, "protect": 15, "plain": 9, "trainer": 10, "lightning": 10}
_HABIT_WEIGHTS = {"shared": 1.3, "trigger": 1.3, "folder": 1.6, "wait": 1.3}
_WAIT_WEIGHTS = {50: 1, 240: 6, 780: 3}
"""Unscaled seconds: below the two-minute limit, above it, and above the ten-minute limit."""


@dataclass(frozen=True, slots=True)
class Kill:
    """A SIGKILL when a rank first reaches a place: "in-step", "after-update", "after-files" or "after-training"."""

    place: str
    trial: int
    step: int
    rank: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """Everything that varies between scripts. A moment is a trial, counted from 0, and a step, counted from 1."""

    seed: int
    client: str
    ranks: int
    workers: int
    habits: Mapping[str, str]
    has_loader: bool
    rates: tuple[float, ...]
    """The learning rate of each training call."""
    step_seconds: float
    wait_seconds: float
    wait_moments: tuple[tuple[int, int], ...]
    trigger_moment: tuple[int, int] | None
    kill: Kill | None
    has_rising_rate: bool
    """Whether the learning rate rises, so that training diverges late."""

    @property
    def has_fault(self) -> bool:
        """Whether a rank is killed, or exits with an error in order to be restarted."""
        return self.kill is not None or self.habits.get("trigger") == "requeue"

    def describe(self) -> str:
        """Return a summary in one line."""
        habits = " ".join(f"{habit}={variant}" for habit, variant in self.habits.items())
        wait = f", waits {self.wait_seconds:g} s" if self.wait_seconds else ""
        fault = f"kill {self.kill.place} {self.kill.trial}:{self.kill.step}" if self.kill else "no kill"
        return f"{self.client} x{self.ranks}, {habits}{wait}, {fault}"

    def remove_faults(self) -> Recipe:
        """Return the recipe of an undisturbed run, which need not sleep either."""
        moment = None if self.habits.get("trigger") == "requeue" else self.trigger_moment
        return replace(self, kill=None, trigger_moment=moment, step_seconds=0, wait_seconds=0)


def draw_recipe(seed: int) -> Recipe:
    """Return the recipe of a seed."""
    rng = random.Random(seed)
    (client,) = rng.choices(list(_CLIENT_WEIGHTS), list(_CLIENT_WEIGHTS.values()))
    habits = _draw_habits(rng, client)
    ranks = 2 if "queue" not in habits and rng.random() < 0.35 else 1
    rates = [0.02, 0.01, 0.03][: rng.randint(2, 3) if "sweep" in habits else 1]
    if "divergence" in habits:
        rates[rng.randrange(len(rates))] = rng.choice((0.25, 0.35, 1.0))
    trial = rng.randrange(len(rates))
    (wait,) = rng.choices(list(_WAIT_WEIGHTS), list(_WAIT_WEIGHTS.values()))
    wait_steps = sorted(rng.sample(range(3, STEPS), 2 if habits.get("wait") == "twice" else 1))
    trigger_step = rng.randint(6, STEPS - 4)
    last_step = trigger_step if habits.get("trigger") == "stop" else STEPS
    if habits.get("divergence") == "stopped" and rates[trial] > 0.1:
        last_step = EPOCH_STEPS
    kill = _draw_kill(rng, trial, last_step, ranks)
    has_no_epochs = "queue" in habits or habits.get("trigger") == "requeue" or "resume" in habits
    return Recipe(
        seed=seed,
        client=client,
        ranks=ranks,
        workers=ranks if client not in FRAMEWORKS and rng.random() < 0.3 else 1,
        habits=habits,
        has_loader=not has_no_epochs and rng.random() < 0.5,
        rates=tuple(rates),
        step_seconds=rng.choice((0.03, 0.1) if "sweep" in habits else (0.03, 0.1, 0.25)),
        wait_seconds=wait * TIME_SCALE if "wait" in habits else 0,
        wait_moments=tuple((trial, step) for step in wait_steps),
        trigger_moment=(trial, trigger_step) if "trigger" in habits else None,
        kill=kill if rng.random() < _choose_kill_probability(habits) else None,
        has_rising_rate="divergence" in habits and client not in FRAMEWORKS and rng.random() < 0.5,
    )


def _draw_habits(rng: random.Random, client: str) -> dict[str, str]:
    count = rng.randint(2, 4)
    while True:
        names = rng.choices(list(HABITS), [_HABIT_WEIGHTS.get(name, 1) for name in HABITS], k=count)
        habits = {name: rng.choice(variants) for name, variants in HABITS.items() if name in names}
        if habits.get("trigger") == "requeue":
            habits.setdefault("resume", "direct")
        if len(habits) == count and _is_sensible(habits, client):
            return habits


def _is_sensible(habits: Mapping[str, str], client: str) -> bool:
    if client in FRAMEWORKS and ("queue" in habits or habits.get("trigger") == "requeue"):
        return False
    if "queue" in habits and ("sweep" in habits or "divergence" in habits or habits.get("trigger") == "stop"):
        return False
    return not ("folder" in habits and ("resume" in habits or habits.get("sweep") == "unfinished"))


def _draw_kill(rng: random.Random, trial: int, last_step: int, ranks: int) -> Kill:
    (place,) = rng.choices(("in-step", "after-update", "after-files", "after-training"), (4, 2, 4, 1))
    step = rng.randint(2, last_step)
    if place == "after-files":
        step = rng.randrange(EPOCH_STEPS, last_step + 1, EPOCH_STEPS)
    return Kill(place, trial, 0 if place == "after-training" else step, rng.randrange(ranks))


def _choose_kill_probability(habits: Mapping[str, str]) -> float:
    if habits.get("folder") in ("fresh", "refused"):  # torchrun cannot restart these scripts.
        return 0 if "queue" in habits else 0.2
    may_restart_anyway = "wait" in habits or "divergence" in habits or habits.get("trigger") == "requeue"
    return 0.35 if may_restart_anyway else 0.9
