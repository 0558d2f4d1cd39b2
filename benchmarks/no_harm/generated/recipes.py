"""Draws the client, the habits, the state and the fault of a script from a seed. `source` writes its code. Pure."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from benchmarks.no_harm.generated.pipelines import HEALTHY_PIPELINES, PIPELINES
from benchmarks.no_harm.generated.states import CHANGES, KINDS, ORDINARY, PLACES, State

STEPS, EPOCH_STEPS = 24, 4
"""The length of a training call, and the interval of its saves."""
LATE_STEP = 20
"""The last step with a fault in a script that has state."""
_LAST_STOP = LATE_STEP - 3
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
RANDOMNESS = ("", "augmentation", "dropout", "shuffle", "unseeded", "unseeded-transform", "preview")
"""What a noisy script may also draw from the system's entropy, or whenever a timer has expired."""
HEALTHY_ACTIONS = ("kill", "stop")
SIZINGS = {
    "trainer": ("stock", "own-loss", "own-loss", "divided-batch", "scaled-rate", "budget"),
    "lightning": ("stock", "warm-up", "teacher", "divided-batch", "scaled-rate", "budget"),
    "loop": ("stock",),
    "protect": ("stock",),
}
"""How a script that is resized depends on its number of ranks."""
UNEVEN = ("joined", "independent", "broken")
"""What ranks of unequal length do. The last kind fails under torchrun."""
_FAMILY_WEIGHTS = {"habits": 22, "state": 40, "pipeline": 12, "healthy": 9, "resize": 10, "uneven": 7}
_CLIENT_WEIGHTS = {"loop": 60, "protect": 15, "plain": 5, "trainer": 10, "lightning": 10}
_HABIT_WEIGHTS = {"shared": 1.3, "trigger": 1.3, "folder": 1.6, "wait": 1.3}
_WAIT_WEIGHTS = {50: 1, 240: 6, 780: 3}
"""Unscaled seconds: below the two-minute limit, above it, and above the ten-minute limit."""
_NOISE_LEVELS = (1e-6, 1e-4, 1e-3, 1e-2)


@dataclass(frozen=True, slots=True)
class Fault:
    """What happens when the ranks first reach a place: "in-step", "after-update", "after-files" or "after-training".

    Attributes:
        action: "kill" is a SIGKILL of one rank. "stop" is a SIGTERM of the launcher, which is then started again, and
            "resize" starts it again with the other number of ranks.
    """

    action: str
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
    snapshot_steps: int
    wait_seconds: float
    wait_moments: tuple[tuple[int, int], ...]
    trigger_moment: tuple[int, int] | None
    fault: Fault | None
    has_rising_rate: bool
    """Whether the learning rate rises, so that training diverges late."""
    states: tuple[State, ...] = ()
    noise: float = 0
    """The relative error of the forward and the backward pass, as of kernels that are not deterministic."""
    randomness: str = ""
    sizing: str = ""
    uneven: str = ""
    short_rank: int = 0
    """The rank that makes fewer steps, if they are uneven."""
    pipeline: str = ""
    change_step: int = 0
    """The step after which training changes the pipeline."""
    loader_workers: int = 0

    @property
    def has_fault(self) -> bool:
        """Whether the script is interrupted, or exits with an error in order to be restarted."""
        return self.fault is not None or self.habits.get("trigger") == "requeue"

    @property
    def is_exact(self) -> bool:
        """Whether a right result is equal to torchrun's in every bit."""
        return not self.is_noisy and not self.sizing

    @property
    def is_noisy(self) -> bool:
        """Whether two undisturbed runs differ."""
        return bool(self.noise or self.randomness)

    def describe(self) -> str:
        """Return a summary in one line."""
        traits = {**self.habits, "noise": self.noise, "randomness": self.randomness, "sizing": self.sizing}
        traits |= {"uneven": self.uneven, "waits": self.wait_seconds}
        traits |= {"pipeline": self.pipeline and f"{self.pipeline}:{self.change_step}", "loaders": self.loader_workers}
        parts = [f"{name}={value}" for name, value in traits.items() if value]
        parts += [state.describe() for state in self.states]
        fault = "no fault"
        if self.fault:
            fault = f"{self.fault.action} {self.fault.place} {self.fault.trial}:{self.fault.step}"
        return f"{self.client} x{self.ranks}, {' '.join(parts) or 'no habits'}, {fault}"

    def remove_faults(self) -> Recipe:
        """Return the recipe of an undisturbed run, which need not sleep either."""
        moment = None if self.habits.get("trigger") == "requeue" else self.trigger_moment
        return replace(self, fault=None, trigger_moment=moment, step_seconds=0, wait_seconds=0)


def draw_recipe(seed: int) -> Recipe:
    """Return the recipe of a seed."""
    return _drop_unused_submodule(_draw_any(random.Random(seed), seed))


def _draw_any(rng: random.Random, seed: int) -> Recipe:
    (family,) = rng.choices(list(_FAMILY_WEIGHTS), list(_FAMILY_WEIGHTS.values()))
    if family == "state":
        return _draw_stateful(rng, seed)
    if family == "pipeline":
        return _draw_with_pipeline(rng, seed)
    if family == "healthy":
        return _set_action(_draw_healthy(rng, seed), rng.choice(HEALTHY_ACTIONS))
    if family == "resize":
        return _draw_resized(rng, seed)
    if family == "uneven":
        return _draw_uneven(rng, seed)
    client = _draw_client(rng)
    return _draw_base(rng, seed, client, _draw_habits(rng, client, list(HABITS), rng.randint(2, 4)))


def draw_healthy_recipe(seed: int, action: str) -> Recipe:
    """Return the recipe of a protected script that must continue from a snapshot, with one of `HEALTHY_ACTIONS`."""
    return _set_action(_drop_unused_submodule(_draw_healthy(random.Random(f"healthy-{seed}"), seed)), action)


def _set_action(recipe: Recipe, action: str) -> Recipe:
    assert recipe.fault is not None
    if action == "kill":
        return recipe
    # The job makes a few more steps before it stops.
    return replace(
        recipe, fault=Fault(action, "after-update", recipe.fault.trial, min(recipe.fault.step, _LAST_STOP), 0)
    )


def _drop_unused_submodule(recipe: Recipe) -> Recipe:
    """Lightning's DDP refuses a model that begins with a submodule whose parameters get no gradients."""
    if recipe.client != "lightning" or recipe.ranks == 1:
        return recipe
    kept = (state for state in recipe.states if (state.kind, state.place, state.onset) != ("average", "model", 0))
    return replace(recipe, states=tuple(kept))


def _draw_client(rng: random.Random, excluded: str = "") -> str:
    names = [name for name in _CLIENT_WEIGHTS if name != excluded]
    return rng.choices(names, [_CLIENT_WEIGHTS[name] for name in names])[0]


def _draw_base(rng: random.Random, seed: int, client: str, habits: Mapping[str, str]) -> Recipe:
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
    kill = _draw_kill(rng, trial, range(2, last_step + 1), ranks)
    has_no_epochs = "queue" in habits or habits.get("trigger") == "requeue" or "resume" in habits
    return Recipe(
        seed=seed,
        client=client,
        ranks=ranks,
        workers=ranks if client not in FRAMEWORKS and rng.random() < 0.3 else 1,
        habits=habits,
        has_loader=not has_no_epochs and rng.random() < 0.5,
        rates=tuple(rates),
        step_seconds=rng.choice((0.03, 0.1)),
        snapshot_steps=rng.choice((3, 5)),
        wait_seconds=wait * TIME_SCALE if "wait" in habits else 0,
        wait_moments=tuple((trial, step) for step in wait_steps),
        trigger_moment=(trial, trigger_step) if "trigger" in habits else None,
        fault=kill if rng.random() < _choose_kill_probability(habits) else None,
        has_rising_rate="divergence" in habits and client not in FRAMEWORKS and rng.random() < 0.5,
    )


def _draw_stateful(rng: random.Random, seed: int) -> Recipe:
    client = _draw_client(rng, excluded="plain")
    action = rng.choice(("kill", "kill", "stop"))
    noise = rng.choice(_NOISE_LEVELS[:-1]) if rng.random() < 0.25 else 0
    names = ["log", "sweep"]
    if not noise:  # Noise would change which files a script writes.
        names += ["shared", "saves"]
    if action == "kill":  # The launchers stop at different steps, so their scripts would resume different saves.
        names += ["resume"]
    recipe = _draw_base(rng, seed, client, _draw_habits(rng, client, names, rng.choice((0, 0, 1, 2))))
    fault = _draw_kill(rng, rng.randrange(len(recipe.rates)), range(8, LATE_STEP + 1), recipe.ranks)
    if action == "stop":
        fault = Fault(action, "after-update", fault.trial, rng.randint(8, _LAST_STOP), 0)
    recipe = replace(recipe, fault=fault, noise=noise)
    kinds = [kind for kind in KINDS if _is_possible(kind, recipe)]
    return replace(recipe, states=_draw_states(rng, recipe, rng.sample(kinds, rng.choice((1, 1, 2)))))


def _draw_with_pipeline(rng: random.Random, seed: int) -> Recipe:
    name = rng.choice([name for name in PIPELINES if name != "plain"])
    recipe = _add_pipeline(rng, _draw_killed(rng, seed, rng.choice(PIPELINES[name].clients), ["log", "saves"]), name)
    return _set_action(recipe, rng.choice(("kill", "kill", "stop")))


def _add_pipeline(rng: random.Random, recipe: Recipe, name: str) -> Recipe:
    assert recipe.fault is not None
    step = rng.randint(1, min(recipe.fault.step, _LAST_STOP) - 1)
    return replace(recipe, pipeline=name, change_step=step, loader_workers=int(rng.random() < 0.25), has_loader=True)


def _draw_killed(rng: random.Random, seed: int, client: str, habits: Sequence[str]) -> Recipe:
    recipe = _draw_base(rng, seed, client, _draw_habits(rng, client, habits, rng.randint(0, 1)))
    # From this step on, a start from step 0 cannot be taken for one from a snapshot.
    step = rng.randint(2 * recipe.snapshot_steps + 3, LATE_STEP)
    place = rng.choice(("in-step", "after-update"))
    return replace(
        recipe, fault=Fault("kill", place, rng.randrange(len(recipe.rates)), step, rng.randrange(recipe.ranks))
    )


def _draw_healthy(rng: random.Random, seed: int) -> Recipe:
    pipeline = rng.choice(HEALTHY_PIPELINES) if rng.random() < 0.4 else ""
    randomness = rng.choice(("", "", "preview", "unseeded-transform") if pipeline else RANDOMNESS)
    if randomness == "unseeded-transform" and pipeline in ("", "packed"):  # It needs the template's dataset.
        pipeline = "plain"
    client = rng.choice(PIPELINES[pipeline].clients) if pipeline else _draw_client(rng, excluded="plain")
    # The script's own checkpoint would not have the position of a pipeline.
    recipe = _draw_killed(rng, seed, client, ["log", "sweep"] if pipeline else ["log", "sweep", "resume"])
    if randomness == "shuffle" and (client == "trainer" or "resume" in recipe.habits):
        randomness = "augmentation"
    noise = 0 if pipeline or randomness == "preview" else rng.choice(_NOISE_LEVELS)
    recipe = replace(_add_pipeline(rng, recipe, pipeline) if pipeline else recipe, noise=noise, randomness=randomness)
    states = _draw_states(rng, recipe, rng.sample(ORDINARY, rng.randint(0, 2)))
    # The guides promise to find what the model refers to, and the variables of a script's own loop.
    place = rng.choice(("local", "model")) if client == "loop" else "model"
    states = tuple(state for state in states if _is_possible(state.kind, recipe))
    states = tuple(replace(state, place=place, size=KINDS[state.kind].sizes[0]) for state in states)
    return replace(recipe, states=states, has_loader=recipe.has_loader or randomness == "shuffle")


def _draw_resized(rng: random.Random, seed: int) -> Recipe:
    (client,) = rng.choices(list(SIZINGS), (5, 5, 1, 1))
    recipe = replace(
        _draw_base(rng, seed, client, {}),
        ranks=rng.choice((2, 2, 2, 1)),
        workers=1,
        fault=Fault("resize", "after-update", 0, rng.randint(2, LATE_STEP - 6), 0),
        sizing=rng.choice(SIZINGS[client]),
        noise=rng.choice((0, 0, 1e-4)),
    )
    states = _draw_states(rng, recipe, rng.sample(ORDINARY, rng.randint(0, 1)))
    return replace(recipe, states=tuple(replace(state, size=KINDS[state.kind].sizes[0]) for state in states))


def _draw_uneven(rng: random.Random, seed: int) -> Recipe:
    recipe = _draw_base(rng, seed, "loop", {})
    uneven = rng.choice(UNEVEN)
    fault = None
    if uneven != "broken" and rng.random() < 0.6:
        fault = Fault(rng.choice(("kill", "kill", "stop")), "after-update", 0, rng.randint(6, _LAST_STOP), 0)
    return replace(recipe, ranks=2, fault=fault, uneven=uneven, short_rank=rng.randrange(2))


def _draw_states(rng: random.Random, recipe: Recipe, kinds: Sequence[str]) -> tuple[State, ...]:
    assert recipe.fault is not None
    states = []
    for kind in kinds:
        onset = rng.randint(1, (recipe.fault.step or STEPS) - 1)
        if kind in ("compression", "class-order") or (kind not in CHANGES and rng.random() < 0.4):
            onset = 0
        # A script that uses `protect` has to pass its state.
        place = rng.choice(("model", "helper") if recipe.client == "protect" else list(PLACES))
        first_use = rng.choice((onset, max(onset, LATE_STEP)))
        size = rng.choice(KINDS[kind].sizes)
        states.append(State(kind=kind, place=place, size=size, onset=onset, first_use=first_use))
    return tuple(states)


def _is_possible(name: str, recipe: Recipe) -> bool:
    kind = KINDS[name]
    if "resume" in recipe.habits and name in ("pruning", "new-optimizer", "average", "rows"):
        return False  # The script's own checkpoint would not load, or its result would depend on the second repetition.
    if name == "rows" and recipe.fault is not None and recipe.fault.action == "stop":
        return False  # The number of rows at the stop differs between the launchers.
    return recipe.client in (kind.clients or _CLIENT_WEIGHTS) and kind.ranks in (0, recipe.ranks)


def _draw_habits(rng: random.Random, client: str, names: Sequence[str], count: int) -> dict[str, str]:
    while True:
        drawn = rng.choices(names, [_HABIT_WEIGHTS.get(name, 1) for name in names], k=count)
        habits = {name: rng.choice(variants) for name, variants in HABITS.items() if name in drawn}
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


def _draw_kill(rng: random.Random, trial: int, steps: range, ranks: int) -> Fault:
    (place,) = rng.choices(("in-step", "after-update", "after-files", "after-training"), (4, 2, 4, 1))
    step = rng.choice(steps)
    if place == "after-files":
        step = rng.choice([each for each in steps if each % EPOCH_STEPS == 0])
    return Fault("kill", place, trial, 0 if place == "after-training" else step, rng.randrange(ranks))


def _choose_kill_probability(habits: Mapping[str, str]) -> float:
    if habits.get("folder") in ("fresh", "refused"):  # torchrun cannot restart these scripts.
        return 0 if "queue" in habits else 0.2
    may_restart_anyway = "wait" in habits or "divergence" in habits or habits.get("trigger") == "requeue"
    return 0.35 if may_restart_anyway else 0.9
