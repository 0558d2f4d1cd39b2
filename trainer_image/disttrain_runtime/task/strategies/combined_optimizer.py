"""Presents several optimizers over disjoint parameters, and their schedules, as one of each.

Clipping, loss scaling, synchronizers and checkpoints then need no special case. The state dict has the form of a single
optimizer whose parameter groups are the groups of all optimizers in order.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from typing_extensions import override


class CombinedOptimizer(Optimizer):
    """Steps all its optimizers in order. They keep their own groups, state and hooks."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        # The base constructor would create groups and state of its own.
        self.optimizers = tuple(optimizers)
        self.defaults = {key: value for optimizer in optimizers for key, value in optimizer.defaults.items()}
        self.state = _CombinedState(self.optimizers)  # type: ignore[assignment]

    @property
    @override
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The groups of all optimizers, which replace them whenever they load a state."""
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    @override
    def zero_grad(self, set_to_none: bool = True) -> None:
        for optimizer in self.optimizers:
            optimizer.zero_grad(set_to_none=set_to_none)

    @override
    def step(self) -> None:  # type: ignore[override]
        for optimizer in self.optimizers:
            optimizer.step()

    @override
    def state_dict(self) -> dict[str, Any]:
        state = {}
        groups = []
        offset = 0
        for optimizer in self.optimizers:
            own = _shift_indices(optimizer.state_dict(), offset)
            state.update(own["state"])
            groups.extend(own["param_groups"])
            offset += sum(len(group["params"]) for group in own["param_groups"])
        return {"state": state, "param_groups": groups}

    @override
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        remaining = list(state_dict["param_groups"])
        offset = 0
        if len(remaining) != len(self.param_groups):
            raise ValueError("loaded state dict has a different number of parameter groups")
        for optimizer in self.optimizers:
            groups = remaining[: len(optimizer.param_groups)]
            remaining = remaining[len(optimizer.param_groups) :]
            indices = {index for group in groups for index in group["params"]}
            state = {index: entry for index, entry in state_dict["state"].items() if index in indices}
            optimizer.load_state_dict(_shift_indices({"state": state, "param_groups": groups}, -offset))
            offset += len(indices)

    @override
    def __repr__(self) -> str:
        return f"{type(self).__name__}{self.optimizers!r}"


class CombinedSchedule(LRScheduler):
    """The schedules of several optimizers."""

    def __init__(self, schedules: Sequence[LRScheduler]) -> None:
        self.schedules = tuple(schedules)  # The base constructor would take a step.

    @override
    def step(self) -> None:  # type: ignore[override]
        for schedule in self.schedules:
            schedule.step()

    @override
    def state_dict(self) -> dict[str, Any]:
        return {"schedules": [schedule.state_dict() for schedule in self.schedules]}

    @override
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for schedule, state in zip(self.schedules, state_dict["schedules"], strict=True):
            schedule.load_state_dict(state)


def list_optimizers(optimizer: Optimizer) -> Sequence[Optimizer]:
    """Return the optimizers that the task has created."""
    return optimizer.optimizers if isinstance(optimizer, CombinedOptimizer) else (optimizer,)


def list_schedules(schedule: LRScheduler | None) -> Sequence[LRScheduler]:
    """Return the schedules that the task has created."""
    if schedule is None:
        return ()
    return schedule.schedules if isinstance(schedule, CombinedSchedule) else (schedule,)


class _CombinedState(MutableMapping[Tensor, Any]):
    """A view of the state of several optimizers, by parameter."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers

    def _find_state(self, param: Tensor) -> MutableMapping[Tensor, Any]:
        for optimizer in self._optimizers:
            if any(param is other for group in optimizer.param_groups for other in group["params"]):
                return optimizer.state
        raise KeyError("no optimizer has this parameter")

    @override
    def __getitem__(self, param: Tensor) -> Any:
        return self._find_state(param)[param]

    @override
    def __setitem__(self, param: Tensor, entry: Any) -> None:
        self._find_state(param)[param] = entry

    @override
    def __delitem__(self, param: Tensor) -> None:
        del self._find_state(param)[param]

    @override
    def clear(self) -> None:
        for optimizer in self._optimizers:
            optimizer.state.clear()

    @override
    def __contains__(self, param: object) -> bool:
        return any(param in optimizer.state for optimizer in self._optimizers)

    @override
    def __iter__(self) -> Iterator[Tensor]:
        return (param for optimizer in self._optimizers for param in optimizer.state)

    @override
    def __len__(self) -> int:
        return sum(len(optimizer.state) for optimizer in self._optimizers)


def _shift_indices(state_dict: Mapping[str, Any], offset: int) -> dict[str, Any]:
    return {
        "state": {index + offset: entry for index, entry in state_dict["state"].items()},
        "param_groups": [
            {**group, "params": [index + offset for index in group["params"]]} for group in state_dict["param_groups"]
        ],
    }
