"""Lets the optimizer settings of an edited script take effect, although its optimizers are restored.

A restored value may have moved since the start, as a scheduled learning rate does. So an edit is found by comparing
the values with which the two runs have created their optimizers, and a rate is scaled instead of replaced.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain_runtime.checkpoint.continuation import LAYERS, Decision, follows_size
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.system.hashing import hash_description
from disttrain_runtime.torch_compat.optimizers import scale_scheduled_rates

if TYPE_CHECKING:
    from disttrain_runtime.recovery.session import TrainingSession


def describe_layers(models: Iterable[nn.Module]) -> dict[str, str]:
    """Return the settings that a search may choose without changing any shape: activations, dropout and the like."""
    kinds: list[object] = []
    values: dict[str, list[float]] = {}
    for layer in (layer for model in models for layer in model.modules()):
        kind = type(layer)
        if next(layer.children(), None) is None and next(layer.parameters(), None) is None:
            kinds.append(kind.__name__)
        for name, value in vars(layer).items():
            # Another layer's attribute may be anything, such as the time at which it was built.
            if type(value) is float and ("dropout" in name or kind.__module__.startswith("torch.nn.")):
                known = values.setdefault(f"{kind.__name__}.{name}", [])
                known += [] if value in known else [value]
                kinds.append(known.index(value))
    numbers = {f"{name}[{index}]": str(value) for name, known in values.items() for index, value in enumerate(known)}
    return {LAYERS: hash_description(kinds), **numbers}


def read_hyperparameters(optimizers: Sequence[Optimizer]) -> dict[str, str]:
    """Return the settings of all parameter groups as JSON, with each learning rate as it was before its schedule."""
    return {
        name: json.dumps(group.get("initial_lr", group[key]) if key == "lr" else group[key], default=float)
        for name, group, key in list_hyperparameters(optimizers)
    }


def list_hyperparameters(optimizers: Sequence[Optimizer]) -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield the name, the parameter group and the key of each setting that is a number or a pair of numbers."""
    groups = [group for optimizer in optimizers for group in getattr(optimizer, "param_groups", ())]
    for index, group in enumerate(groups):
        for key, value in group.items():
            is_number = isinstance(value, int | float) or (key == "lr" and type(value) is Tensor and value.numel() == 1)
            is_pair = isinstance(value, tuple | list) and len(value) == 2 and all(type(x) is float for x in value)
            if (is_number or is_pair) and key != "initial_lr":
                yield f"param_groups[{index}].{key}", group, key


def apply_hyperparameters(
    optimizers: Sequence[Optimizer], old: Mapping[str, str], new: Mapping[str, str], schedulers: Iterable[Any] = ()
) -> None:
    """Give restored optimizers the values in which two results of `read_hyperparameters` differ.

    A schedule keeps its progress. Pass the `schedulers` if their base rates have been restored too.
    """
    schedulers = list(schedulers)
    for name, group, key in list_hyperparameters(optimizers):
        before, after = (json.loads(values.get(name, "null")) for values in (old, new))
        if before is None or after is None or before == after:
            continue
        if key != "lr":
            _assign(group, key, tuple(after) if isinstance(after, list) else after)
            continue

        def scale(rate: float, before: float = before, after: float = after) -> float:
            if not before:
                return after
            return after * (rate / before)

        if "initial_lr" in group:
            _assign(group, "initial_lr", scale(float(group["initial_lr"])))
        if "initial_lr" in group or float(group[key]) != after:
            _assign(group, key, scale(float(group[key])))
        for scheduler in schedulers:
            scale_scheduled_rates(scheduler, group, scale)


def _assign(group: dict[str, Any], key: str, value: Any) -> None:
    group[key] = group[key].fill_(value) if isinstance(group[key], Tensor) else value


class InitialHyperparameters:
    """The settings with which Trainer or Lightning has created its optimizers, before it loads any state into them.

    They replace the saved ones if `decide_start` says so, except for those that follow from the number of ranks,
    because a resize keeps the global batch.
    """

    def __init__(self, session: TrainingSession) -> None:
        self._session = session
        self._world_size = session.group.world_size
        self._values: dict[str, str] | None = None
        self._kept: dict[str, str] = {}
        """The settings that have come from a state without a record, and that are in effect instead of `_values`."""

    def read(self, optimizers: Sequence[Optimizer]) -> None:
        """Record the settings of new optimizers. Only the first call counts."""
        if self._values is None:
            self._values = read_hyperparameters(optimizers)
            self._session.origins.record_hyperparameters(self._values)

    def save(self) -> str:
        """Return the record for a snapshot or a checkpoint."""
        return json.dumps({"world_size": self._world_size, "values": self._values, "kept": self._kept})

    def apply(self, record: str, optimizers: Sequence[Optimizer], schedulers: Iterable[Any]) -> bool:
        """Apply this run's edits to restored optimizers and schedulers, and return whether there are any.

        Args:
            record: The result of `save` in the restored state. It is empty in the state of 0.6 and earlier.
            optimizers: The optimizers, after all loads and checks.
            schedulers: Their schedulers.
        """
        session, verdict = self._session, self._session.origins.verdict
        saved = json.loads(record or "{}")
        old, new = saved.get("values"), self._values
        if not old or not new:
            if new:
                self._kept = {k: v for k, v in read_hyperparameters(optimizers).items() if new.get(k) != v}
            if verdict.change:
                session.status.add_note(
                    f"the framework takes the optimizer's settings, such as the learning rate, from the checkpoint, "
                    f"in spite of {verdict.change}"
                )
            return False
        ratio = saved["world_size"] / self._world_size
        edits = {name: new[name] for name in new if old.get(name, new[name]) != new[name]}
        if not verdict.has_edited_settings:
            edits = {name: value for name, value in edits.items() if not _is_derived(old[name], value, ratio)}
        if edits and verdict.decision is not Decision.TAKE_SETTINGS:
            session.status.add_note(
                f"the optimizer keeps its saved settings ({_describe_edits(old, edits)} is not applied), because no "
                "edit of a file before this start explains all of the new ones. To apply them, change spec.revision"
            )
            edits = {}
        # A later edit is compared with the values that are in effect, and with the size for which they were chosen.
        self._values = {name: edits.get(name, old.get(name, value)) for name, value in new.items()}
        if self._values != new:
            self._world_size = saved["world_size"]
        self._kept = {name: value for name, value in saved.get("kept", {}).items() if name not in edits}
        if not edits:
            return False
        old = {**old, **saved.get("kept", {})}
        apply_hyperparameters(optimizers, old, edits, schedulers)
        changes = _describe_edits(old, edits)
        session.report_edit(f"the optimizer's new settings ({changes})")
        session.status.log(f"training continues with the optimizer's new settings: {changes}")
        return True


def _is_derived(old: str, new: str, size_ratio: float) -> bool:
    with suppress(ValueError):  # A pair of numbers or a flag does not follow from the size.
        return size_ratio != 1 and follows_size(float(old), float(new), size_ratio)
    return False


def _describe_edits(old: Mapping[str, str], edits: Mapping[str, str]) -> str:
    return summarize_names([f"{name} from {old[name]} to {value}" for name, value in edits.items()])
