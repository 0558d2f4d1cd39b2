"""Postpones what a lazy import does to the global generators until the script first uses the imported name.

    lazy from helpers import draw  # `helpers` calls `torch.manual_seed`, which Python would run at the first `draw()`.

`lazy_imports` completes such an import before training. Only if it changes a generator are the script's instructions
monitored, and then only those that load the name. `rank_state` records the first use with the generators, so a recovery
neither repeats nor skips it.
"""

from __future__ import annotations

import atexit
import dis
import random
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from types import CodeType, ModuleType
from typing import Any

import torch

from disttrain_runtime.recovery.state.rank_state import USED_IMPORTS, capture_rng, join_parts, restore_rng, split_parts

_monitoring: Any = getattr(sys, "monitoring", None)
_PYTHON, _NUMPY, _CPU, _CUDA = _GENERATORS = range(4)
"""The parts of `capture_rng`."""
_FREE_TOOL_IDS = (3, 4)
_LOADS = frozenset({"LOAD_GLOBAL", "LOAD_NAME", "LOAD_ATTR"})


@dataclass(slots=True)
class _Effect:
    """The generators before and after an import.

    Attributes:
        modules: The modules that the import has named and loaded, of which the last identifies it.
        seeded: The generators that it has seeded, as opposed to only drawn from.
        uses: The namespaces in which each name stands for something of these modules.
    """

    modules: list[str]
    before: list[bytes]
    after: list[bytes]
    seeded: set[int]
    uses: dict[str, list[Mapping[str, Any]]] = field(default_factory=dict)

    def apply(self) -> None:
        parts = split_parts(capture_rng())
        for index in _GENERATORS:
            # Draws cannot be moved to another place in the stream.
            if index in self.seeded or parts[index] == self.before[index]:
                parts[index] = self.after[index]
        restore_rng(join_parts(*parts))
        USED_IMPORTS.add(self.modules[-1])


_effects: list[_Effect] = []


@contextmanager
def postpone_effect(target: str) -> Iterator[None]:
    """Undo the block's use of the generators, and keep it for `add_use`, given the dotted name that it imports."""
    if (tool := _acquire_tool()) is None:  # A seed that comes early is better than none.
        yield
        return
    words = target.split(".")
    names = [name for end in range(len(words)) if (name := ".".join(words[: end + 1])) not in sys.modules]
    before = capture_rng()
    seeded: set[int] = set()
    try:
        _monitoring.register_callback(tool, _monitoring.events.CALL, _make_seed_recorder(seeded))
        _monitoring.set_events(tool, _monitoring.events.CALL)
        _monitoring.restart_events()
        yield
        after, modules = capture_rng(), [name for name in names if name in sys.modules]
        if modules and (seeded or after != before):
            _effects.append(_Effect(modules, split_parts(before), split_parts(after), seeded))
    finally:
        restore_rng(before)
        _monitoring.set_events(tool, _monitoring.events.INSTRUCTION if _effects else 0)


def add_use(variables: Mapping[str, Any], name: str, target: str) -> None:
    """Note that a name in a module's variables stands for the lazy import of a dotted name."""
    for effect in _effects:
        if any(f"{target}.".startswith(f"{module}.") for module in effect.modules):
            namespaces = effect.uses.setdefault(name, [])
            if not any(each is variables for each in namespaces):
                namespaces.append(variables)
                _monitoring.restart_events()


def has_effects() -> bool:
    """Return whether any import has changed a generator."""
    return bool(_effects)


@cache
def _acquire_tool() -> int | None:
    for tool in _FREE_TOOL_IDS:
        with suppress(ValueError):
            _monitoring.use_tool_id(tool, "disttrain")
            _monitoring.register_callback(tool, _monitoring.events.INSTRUCTION, _on_instruction)
            atexit.register(_monitoring.set_events, tool, 0)  # Destructors run after this module has been cleared.
            return tool
    return None


def _make_seed_recorder(seeded: set[int]) -> Callable[..., object]:
    functions: list[tuple[object, set[int]]] = [
        (random.seed, {_PYTHON}),
        (torch.manual_seed, {_CPU, _CUDA}),
        (torch.cuda.manual_seed, {_CUDA}),
        (torch.cuda.manual_seed_all, {_CUDA}),
    ]
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        functions.append((numpy_random.seed, {_NUMPY}))
    shared = getattr(random.getstate, "__self__", None)
    generators = {id(function): found for function, found in functions}

    def record(code: CodeType, offset: int, function: object, argument: object) -> object:
        if function is random.Random.seed and argument is shared:  # The interpreter unpacks a bound method.
            seeded.add(_PYTHON)
        seeded.update(generators.get(id(function), ()))
        return _monitoring.DISABLE

    return record


@cache
def _list_loads(code: CodeType) -> dict[int, tuple[str, str]]:
    return {each.offset: (each.opname, each.argval) for each in dis.get_instructions(code) if each.opname in _LOADS}


def _on_instruction(code: CodeType, offset: int) -> object:
    if all(effect.uses.keys().isdisjoint(code.co_names) for effect in _effects):
        return _monitoring.DISABLE
    operation, name = _list_loads(code).get(offset, ("", ""))
    variables = sys._getframe(1).f_globals
    # An attribute counts if the code has its module at hand, as in `utils.helpers`.
    modules = [vars(value) for each in code.co_names if isinstance(value := variables.get(each), ModuleType)]
    reached = modules if operation == "LOAD_ATTR" else [variables]
    effects = [e for e in _effects if any(each is other for each in e.uses.get(name, ()) for other in reached)]
    for effect in effects:
        if effect.modules[-1] not in USED_IMPORTS:
            effect.apply()
    return None if effects else _monitoring.DISABLE  # A recovery may return to a step before the first use.
