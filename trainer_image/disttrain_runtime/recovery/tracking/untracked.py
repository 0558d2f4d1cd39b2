"""`UntrackedChanges`: names the changes that no carrier can read and that make a state incomplete."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from disttrain_runtime.recovery.tracking import kinds
from disttrain_runtime.recovery.tracking.classes import has_native_state, is_buffer, is_remote, read_attributes
from disttrain_runtime.recovery.tracking.graph import ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import Kind, classify
from disttrain_runtime.recovery.tracking.roots import StateRoots, has_groups
from disttrain_runtime.recovery.tracking.schedules import describe_schedule
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.torch_compat.ddp import list_hook_states

LOST_SET_UP = _HOOKS, _PARAMETERS, _REPLACED = "the hooks of", "the added parameters", "the replacement of"
"""How the descriptions of `list_lost_set_up` begin. A state dict cannot restore these."""


class UntrackedChanges:
    """Create it before the first step."""

    def __init__(self, graph: ObjectGraph, roots: StateRoots) -> None:
        self._graph = graph
        self._roots = roots
        self._weight_names = set() if roots.is_opaque else set(roots.list_weights())
        self._set_up = self._describe_set_up()

    def _describe_set_up(self) -> dict[str, object]:
        """Return what a state dict does not hold of the client's optimizers and schedulers."""
        optimizers = [] if self._roots.is_opaque else self._roots.get_optimizers()
        return {
            "the optimizer": [type(vars(each).get("optimizer", each)) for each in optimizers if each is not None],
            "the learning rate scheduler": list(map(describe_schedule, self._roots.get_schedulers())),
        }

    def list_lost_set_up(self, hooked: list[str]) -> list[str]:
        """Describe what training has added to the models and the optimizers, or has replaced. `hooked` lack hooks."""
        found = []
        hook_states = list_hook_states(self._roots.list_communication_hooks())
        if any(id(state) not in self._graph.paths for state in hook_states):
            found.append(f"{_HOOKS} DDP's communication")
        found += [f"{_REPLACED} {name}" for name, now in self._describe_set_up().items() if now != self._set_up[name]]
        if hooked:
            found.append(f"{_HOOKS} {summarize_names(hooked)}")
        if added := self._list_added_parameters():
            found.append(f"{_PARAMETERS} {summarize_names(added)}")
        return found

    def _list_added_parameters(self) -> list[str]:
        """Return the trained parameters that the models did not have at first, so that they cannot be loaded."""
        weights = {} if self._roots.is_opaque else self._roots.list_weights()
        added = {name: id(value) for name, value in weights.items() if name not in self._weight_names}
        optimizers = filter(has_groups, self._roots.get_optimizers()) if added else ()
        trained = {id(p) for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]}
        return [name for name, identity in added.items() if identity in trained]

    def find_unreadable(self, changed: Mapping[str, Any], holders: Collection[str]) -> dict[str, object]:
        """Return, by the path of each library object that has changed, a part of it that cannot be written.

        Args:
            changed: The objects of libraries that have an entry as one of their attributes.
            holders: The paths of the holders that are carried.
        """
        found = {}
        for path, value in changed.items():
            for part in (value, *map(kinds.get_first_item, read_attributes(value).values())):
                cls: type = type(part)
                is_hidden = kinds.is_native_object(part) or is_remote(cls) or is_buffer(cls)
                # A new part is encoded or reported as an entry, and the comparison reads one that has a state.
                name = self._graph.paths.get(id(part))
                is_initial = name is not None and not has_native_state(cls) and name not in holders
                if is_hidden and is_initial and classify(value) is not Kind.RESOURCE:
                    found[path] = part
        return found
