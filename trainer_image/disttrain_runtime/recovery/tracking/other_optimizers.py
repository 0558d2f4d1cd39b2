"""`OtherOptimizers`: carries the optimizers that step although no root leads to them, such as one in a library's hook.

A new process must load such an optimizer before its first step, so they are found among all objects of the process.
"""

from __future__ import annotations

import gc
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from disttrain_runtime.recovery.tracking.classes import find_instances
from disttrain_runtime.recovery.tracking.kinds import SCALAR_TYPES, Adapter
from disttrain_runtime.serialization.digests import compute_checksums
from disttrain_runtime.serialization.parts import list_dense_parts
from disttrain_runtime.torch_compat.optimizers import pop_stepped_optimizers


class OtherOptimizers(Adapter):
    """The state, the groups and the parameters of the optimizers that have stepped.

    The script can still free any of them.

    Args:
        paths: The path of each tracked object by its ID.
        known: The IDs of further optimizers that are restored by other means.
    """

    def __init__(self, paths: Mapping[int, str], known: Collection[int]) -> None:
        self._paths = paths
        self._known = known
        self._by_name: weakref.WeakValueDictionary[str, Optimizer] = weakref.WeakValueDictionary()
        self._active: set[str] = set()
        self._late: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        """In how many periods between two reads each optimizer that training has created has stepped."""
        pop_stepped_optimizers()
        found = [weakref.ref(optimizer) for optimizer in find_instances(Optimizer) if self._is_other(optimizer)]
        names = [self._name(optimizer) for reference in found if (optimizer := reference()) is not None]
        repeated = {name for name, count in Counter(names).items() if count > 1}
        if repeated:  # Another process may have freed some of them.
            gc.collect()
        alive = [optimizer for reference in found if (optimizer := reference()) is not None]
        for optimizer in sorted(alive, key=lambda each: _checksum(each) if self._name(each) in repeated else ""):
            name = self._name(optimizer)
            while name in self._by_name:
                name += "'"
            self._by_name[name] = optimizer

    @property
    def is_empty(self) -> bool:
        """Whether the set-up has left no such optimizer."""
        return not self._by_name

    def _is_other(self, optimizer: Optimizer) -> bool:
        has_tables = all(isinstance(vars(optimizer).get(name), dict | list) for name in ("state", "param_groups"))
        return has_tables and id(optimizer) not in self._paths and id(optimizer) not in self._known

    def _name(self, optimizer: Optimizer) -> str:
        first = [self._paths.get(id(p), "a parameter outside the model") for p in list_parameters(optimizer)[:1]]
        return f"the {type(optimizer).__name__} of {''.join(first)}"

    def _collect_steps(self) -> None:
        names = {id(optimizer): name for name, optimizer in self._by_name.items()}
        for optimizer in filter(self._is_other, pop_stepped_optimizers()):
            if id(optimizer) in names:
                self._active.add(names[id(optimizer)])
            else:
                self._late[optimizer] = self._late.get(optimizer, 0) + 1

    def list_lost(self, is_carried: Callable[[Optimizer], bool]) -> list[str]:
        """Describe the optimizers that training has created and still uses for tracked tensors, which are lost."""
        self._collect_steps()
        return [
            f"{self._name(optimizer)} (training has created it where it cannot be found)"
            for optimizer, count in self._late.items()
            if count > 1 and optimizer.state and not is_carried(optimizer)
            if any(id(parameter) in self._paths for parameter in list_parameters(optimizer))
        ]

    @override
    def read(self) -> Any:
        self._collect_steps()
        return {name: self._read(each) for name, each in sorted(self._by_name.items()) if name in self._active}

    def _read(self, optimizer: Optimizer) -> Any:
        parameters = list_parameters(optimizer)
        return (
            [None if id(parameter) in self._paths else parameter.detach() for parameter in parameters],
            [_detach(optimizer.state.get(parameter, {})) for parameter in parameters],
            [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups],
            {name: value for name, value in vars(optimizer).items() if type(value) in SCALAR_TYPES},
        )

    @override
    def write(self, state: Any) -> None:
        for name, (weights, moments, groups, attributes) in state.items():
            optimizer = self._by_name[name]
            for parameter, weight, values in zip(list_parameters(optimizer), weights, moments, strict=True):
                if weight is not None:
                    with torch.no_grad():
                        parameter.copy_(weight)
                optimizer.state[parameter] = values
            for group, values in zip(optimizer.param_groups, groups, strict=True):
                group.update(values)
            vars(optimizer).update(attributes)
            self._active.add(name)


def list_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters of all groups."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _detach(state: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return views of the tensors, so that they are encoded even if a registered object returns them too."""
    return {key: value.detach() if isinstance(value, Tensor) else value for key, value in state.items()}


def _checksum(optimizer: Optimizer) -> str:
    return compute_checksums([[part for p in list_parameters(optimizer) for part in list_dense_parts(p)]])[0]
