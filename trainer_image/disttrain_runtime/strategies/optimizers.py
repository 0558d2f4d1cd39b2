"""A task's optimizer, where it trains something else than the task's own parameters."""

from __future__ import annotations

import inspect
import re
import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task

_COUNTS = re.compile(r"\b(last_epoch|_step_count|_last_lr|T_cur|T_i)\b")
"""What moves with steps, though perhaps not in the first one: a schedule that waits for its turn stands still."""


def build_optimizer(task: Task, parameters: Sequence[nn.Parameter]) -> tuple[Optimizer, LRScheduler | None]:
    """For parameters that stand in for those of the task's model, in their order: copies, or parts.

    The task may tell its parameters apart by who they are (a backbone that learns slowly), so it is shown its own ones. An optimizer that begins
    with state makes that for what it is given, and is shown the others.
    """
    own = list(task.model.parameters())
    made = task.optimizer(own)
    stand_ins = dict(zip(map(id, own), parameters, strict=True))
    _require_known(made, set(stand_ins))
    if made.state:
        made = task.optimizer(parameters)
        _require_known(made, set(map(id, parameters)))
    else:
        for group in made.param_groups:
            group["params"] = [stand_ins[id(p)] for p in group["params"]]
    _require_alone(made, "optimizer")
    schedule = task.schedule(made) if task.schedule else None
    if schedule is not None:
        _require_alone(schedule, "schedule")
        _require_length(schedule, task)
    return made, schedule


def reapply_hyperparameters(
    task: Task, parameters: Sequence[nn.Parameter], optimizer: Optimizer, schedule: LRScheduler | None, finished: int
) -> bool:
    """A schedule comes from a checkpoint with the numbers of the run that made it: with more epochs, say, its rate would rise again behind the old
    end. Where the task's own one differs, its rates after so many steps take their place. Whether they did."""
    if not finished:
        return False
    made, fresh = build_optimizer(task, parameters)
    if schedule is None or fresh is None:
        return _take_rates(optimizer, made)
    start, begun = _told(fresh.state_dict()), [dict(group) for group in made.param_groups]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that no optimizer steps
        fresh.step()
        stored, once = _told(schedule.state_dict()), _told(fresh.state_dict())
        still = {key: value for key, value in start.items() if once.get(key) == value and not _COUNTS.search(key)}
        if all(stored.get(key) == value for key, value in still.items()):
            return False  # what does not change with steps is the same
        try:
            for _ in range(finished - 1):
                fresh.step()
        except ValueError:  # it ends before that
            return False
    if _told(fresh.state_dict()) == stored:
        return False
    schedule.load_state_dict(fresh.state_dict())
    for group, before, now in zip(optimizer.param_groups, begun, made.param_groups, strict=True):
        # The rate, what the schedule has put there (the bounds of a cycle, say), and what it changes.
        theirs = {k for k, v in now.items() if k == "lr" or k not in made.defaults or v != before[k]} - {"params"}
        group.update({k: now[k] for k in theirs})
    return True


def _take_rates(optimizer: Optimizer, made: Optimizer) -> bool:
    """Without a schedule the rate is the argument itself, and who goes on from a checkpoint has changed it for a reason."""
    changed = False
    for group, now in zip(optimizer.param_groups, made.param_groups, strict=True):
        if "lr" in now and float(group["lr"]) != float(now["lr"]):
            group["lr"], changed = now["lr"], True
    return changed


def _told(state: Any, place: str = "") -> dict[str, str]:
    """All plain values of a nested state, by their place."""
    if isinstance(state, Mapping):
        items: Iterable[tuple[Any, Any]] = state.items()
    elif isinstance(state, list | tuple):
        items = enumerate(state)
    else:
        return {place: repr(state)}
    return {key: value for name, inner in items for key, value in _told(inner, f"{place}.{name}").items()}


def _require_known(made: Optimizer, known: set[int]) -> None:
    """Raises TaskError for parameters that it was not given."""
    if strangers := sum(id(p) not in known for group in made.param_groups for p in group["params"]):
        raise TaskError(
            f"Task: the optimizer holds {strangers} parameters that are not the model's, or not those that it was given, and no other rank "
            "would hear of them: make them part of the model, and use what the function is given"
        )


def _require_length(schedule: LRScheduler, task: Task) -> None:
    """Raises TaskError for a cycle that would raise in the last steps of training."""
    if isinstance(schedule, OneCycleLR) and (last := schedule.total_steps) < task.total_steps:
        raise TaskError(
            f"Task: schedule: {type(schedule).__name__} ends after {last} steps, and training has {task.total_steps}: the last, smaller batch of an "
            "epoch is a step, too, so steps_per_epoch is math.ceil(len(train_data) / batch_size)"
        )


def _require_alone(made: Optimizer | LRScheduler, what: str) -> None:
    """Raises TaskError for one whose step wants to be given something."""
    given = list(inspect.signature(type(made).step).parameters.values())[1:]
    if asked := [
        p.name for p in given if p.default is p.empty and p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)
    ]:
        raise TaskError(
            f"Task: {what}: {type(made).__name__}.step wants {asked[0]!r}, and steps are taken without: choose another one"
        )
