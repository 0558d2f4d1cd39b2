"""Construction of the task's optimizer and learning rate schedule, and their adjustment after a restore.

A strategy often trains copies or shards of the task's parameters. `build_optimizer` hides that from the task's
optimizer factory.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Muon, Optimizer
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR

from disttrain_runtime.errors import TaskError
from disttrain_runtime.system.hashing import hash_description
from disttrain_runtime.task import OWN_LOOP_ADVICE, Task
from disttrain_runtime.task.strategies.combined_optimizer import (
    CombinedOptimizer,
    CombinedSchedule,
    list_optimizers,
    list_schedules,
)
from disttrain_runtime.task.strategies.parallel.dtensor import select_local
from disttrain_runtime.torch_compat.optimizers import ORTHOGONALIZE, STEP_COUNTERS
from disttrain_runtime.training_calls.hyperparameters import apply_hyperparameters, read_hyperparameters


def build_optimizer(task: Task, parameters: Sequence[nn.Parameter]) -> tuple[Optimizer, LRScheduler | None]:
    """Build the task's optimizer and schedule for the parameters that are actually trained.

    The factory may select parameters by identity, for example to give a backbone a lower learning rate. It is therefore
    called with the original parameters, which are then swapped out. An optimizer that creates state in its constructor
    is built again from `parameters`.

    Args:
        task: The task whose factories are called.
        parameters: The counterpart of each of `task.model.parameters()`, in the same order.

    Raises:
        TaskError: The optimizer has unknown parameters, a `step` method needs arguments, or the schedule is too short.
    """
    originals = list(task.model.parameters())
    optimizer = create_optimizer(task, originals)
    counterparts = dict(zip(map(id, originals), parameters, strict=True))
    _check_known_parameters(optimizer, set(counterparts))
    if optimizer.state:
        optimizer = create_optimizer(task, parameters)
        _check_known_parameters(optimizer, set(map(id, parameters)))
    else:
        for group in optimizer.param_groups:
            group["params"] = [counterparts[id(p)] for p in group["params"]]
    schedules = []
    for part in list_optimizers(optimizer):
        _check_step_signature(part, "optimizer")
        if task.schedule is not None and (schedule := task.schedule(part)) is not None:
            if not takes_metric(schedule):
                _check_step_signature(schedule, "schedule")
            _check_schedule_length(schedule, task)
            schedules.append(schedule)
    return optimizer, CombinedSchedule(schedules) if len(schedules) > 1 else next(iter(schedules), None)


def takes_metric(schedule: LRScheduler) -> bool:
    """Return whether a schedule is stepped with a metric, like `ReduceLROnPlateau`."""
    return _list_required_arguments(schedule) in (["metrics"], ["metric"])


def needs_whole_matrices(optimizer: Optimizer) -> bool:
    """Return whether the optimizer's step communicates, because it has Muon orthogonalize sharded matrices."""
    groups = (group for part in list_optimizers(optimizer) if isinstance(part, Muon) for group in part.param_groups)
    return any(isinstance(param, DTensor) for group in groups for param in group["params"])


@contextmanager
def gather_whole_matrices() -> Iterator[None]:
    """Make Muon gather one update at a time and orthogonalize it as a single process does.

    On DTensors it would communicate in each iteration, and its partial sums in bf16 would change the result.
    """

    def orthogonalize_whole(orthogonalize: Callable[..., Tensor], update: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        if not isinstance(update, DTensor):
            return orthogonalize(update, *args, **kwargs)
        whole = orthogonalize(update.full_tensor(), *args, **kwargs)
        mesh = update.device_mesh
        local = select_local(whole, update).contiguous()
        return DTensor.from_local(local, mesh, update.placements, shape=update.shape, stride=update.stride())

    with ORTHOGONALIZE.apply(orthogonalize_whole):
        yield


def create_optimizer(task: Task, parameters: Sequence[nn.Parameter]) -> Optimizer:
    """Call the task's factory, and combine its optimizers if there are several."""
    created = task.optimizer(parameters)
    optimizers: list[Any] = list(created) if isinstance(created, (list, tuple)) else [created]
    if not optimizers or not all(hasattr(optimizer, "param_groups") for optimizer in optimizers):
        raise TaskError(
            f"Task: optimizer must return an optimizer or a list of optimizers, but returned {type(created).__name__}"
            + (f" of {', '.join(type(value).__name__ for value in optimizers)}" if optimizers != [created] else "")
        )
    owners: dict[int, Optimizer] = {}
    for optimizer in optimizers:
        for param in (param for group in optimizer.param_groups for param in group["params"]):
            if (other := owners.setdefault(id(param), optimizer)) is not optimizer:
                raise TaskError(
                    f"Task: the optimizers {type(other).__name__} and {type(optimizer).__name__} share a parameter. "
                    f"Give each parameter to only one of them. {OWN_LOOP_ADVICE}"
                )
    return optimizers[0] if len(optimizers) == 1 else CombinedOptimizer(optimizers)


def reapply_hyperparameters(
    task: Task,
    parameters: Sequence[nn.Parameter],
    optimizer: Optimizer,
    schedule: LRScheduler | None,
    finished: int,
    earlier: Mapping[str, str],
) -> bool:
    """Make a restored optimizer and schedule follow the task's current arguments, and return whether any had changed.

    Args:
        task: The task with the current arguments.
        parameters: The trained parameters, as for `build_optimizer`.
        optimizer: The restored optimizer, which is updated in place.
        schedule: The restored schedule, which is updated in place.
        finished: Number of completed steps.
        earlier: The result of `read_hyperparameters` for the new optimizer of the run that has saved the state. It is
            empty in a state of 0.7.0 or earlier.
    """
    if not finished:
        return False
    new_optimizer, new_schedule = build_optimizer(task, parameters)
    optimizers, schedules = list_optimizers(optimizer), list_schedules(schedule)
    new = read_hyperparameters(list_optimizers(new_optimizer))
    if not earlier and schedule is None:  # Without a schedule, the restored values are the initial ones.
        earlier = read_hyperparameters(optimizers)
    edits = {name: value for name, value in new.items() if earlier.get(name, value) != value}
    rates = {name: value for name, value in edits.items() if name.endswith(".lr")}
    apply_hyperparameters(optimizers, earlier, {name: edits[name] for name in edits.keys() - rates})
    can_replay = not any(map(takes_metric, schedules))  # Past metrics are not known.
    if can_replay and _replay(optimizer, schedule, new_optimizer, new_schedule, finished):
        return True
    apply_hyperparameters(optimizers, earlier, rates, schedules)
    return bool(edits)


def _replay(
    optimizer: Optimizer,
    schedule: LRScheduler | None,
    new_optimizer: Optimizer,
    new_schedule: LRScheduler | None,
    finished: int,
) -> bool:
    """Advance a new schedule to the restored step and let it replace the restored one, if they differ.

    If the job now has more epochs, for example, the restored cosine schedule would rise again after its old end.
    """
    if schedule is None or new_schedule is None:
        return False
    initial = _flatten_values(new_schedule.state_dict())
    initial_groups = [dict(group) for group in new_optimizer.param_groups]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch warns about a scheduler step without an optimizer step.
        new_schedule.step()
        stored = _flatten_values(schedule.state_dict())
        after_one_step = _flatten_values(new_schedule.state_dict())
        constants = {
            key: value
            for key, value in initial.items()
            if after_one_step.get(key) == value and not STEP_COUNTERS.search(key)
        }
        if all(stored.get(key) == value for key, value in constants.items()):
            return False  # All step-independent fields match.
        try:
            for _ in range(finished - 1):
                new_schedule.step()
        except ValueError:  # The new schedule ends before this step.
            return False
    if _flatten_values(new_schedule.state_dict()) == stored:
        return False
    schedule.load_state_dict(new_schedule.state_dict())
    for group, before, new_group in zip(
        optimizer.param_groups, initial_groups, new_optimizer.param_groups, strict=True
    ):
        # Copy the learning rate and the fields that the schedule adds or changes, such as the bounds of a cycle.
        scheduled = {
            k for k, v in new_group.items() if k == "lr" or k not in new_optimizer.defaults or v != before[k]
        } - {"params"}
        group.update({k: new_group[k] for k in scheduled})
    return True


def digest_schedule(schedule: LRScheduler | None) -> str:
    """Return a hash of the numbers and words in a new schedule. The text of another object may have its address."""
    values = _flatten_values(schedule.state_dict()) if schedule is not None else {}
    return hash_description({path: text for path, text in values.items() if " at 0x" not in text})


def _flatten_values(state: Any, path: str = "") -> dict[str, str]:
    """Return the `repr` of each leaf of a nested state, by its path."""
    if isinstance(state, Mapping):
        items: Iterable[tuple[Any, Any]] = state.items()
    elif isinstance(state, list | tuple):
        items = enumerate(state)
    else:
        return {path: repr(state)}
    return {key: value for name, inner in items for key, value in _flatten_values(inner, f"{path}.{name}").items()}


def _check_known_parameters(optimizer: Optimizer, known: set[int]) -> None:
    if unknown := sum(id(p) not in known for group in optimizer.param_groups for p in group["params"]):
        raise TaskError(
            f"Task: the optimizer has {unknown} parameter{'' if unknown == 1 else 's'} that it was not given, "
            "which would not be synchronized between ranks. Register all parameters in the model, and build the "
            "optimizer from the function's argument."
        )


def _check_schedule_length(schedule: LRScheduler, task: Task) -> None:
    """Reject a `OneCycleLR` that would raise an error in the last steps of training."""
    if isinstance(schedule, OneCycleLR) and (last := schedule.total_steps) < task.total_steps:
        raise TaskError(
            f"Task: schedule: {type(schedule).__name__} ends after {last} steps, and training has {task.total_steps}. "
            "The last, smaller batch of an epoch is also a step, so set steps_per_epoch to "
            "math.ceil(len(train_data) / batch_size)."
        )


def _check_step_signature(instance: Optimizer | LRScheduler, field: str) -> None:
    """Reject an optimizer or schedule whose `step` method has required arguments."""
    if required := _list_required_arguments(instance):
        raise TaskError(
            f"Task: {field}: {type(instance).__name__}.step requires {required[0]!r}, but it is called without "
            f"arguments. Choose another {field}. {OWN_LOOP_ADVICE}"
        )


def _list_required_arguments(instance: Optimizer | LRScheduler) -> list[str]:
    arguments = list(inspect.signature(type(instance).step).parameters.values())[1:]
    return [
        p.name for p in arguments if p.default is p.empty and p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)
    ]
