"""Converts restored readings of the monotonic clock, which counts from the boot of a node, to the clock of this node.

A number's value cannot tell a reading from a sum of losses, so the source decides: a reading is a value that is
assigned from `time.monotonic()` or `time.perf_counter()`. The downtime counts as elapsed time, as it does on the same
node.
"""

from __future__ import annotations

import ast
import functools
import json
import linecache
import sys
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from types import FrameType
from typing import Any

from disttrain_runtime.recovery.tracking.kinds import Kind, classify

_CLOCKS = ("monotonic", "perf_counter", "default_timer")
_MIN_SHIFT_SECONDS = 1.0
_MIN_WALL_SECONDS = 1e9
_MAX_ITEMS = 256
_IMPORTED_AT = time.monotonic()


def describe_clock(variables: Iterable[tuple[str, Any]]) -> str:
    """Describe this process's clock at the start of training, with the variables that may have been read from it."""
    now = time.monotonic()
    offsets = [(name, value - now) for name, value in variables if type(value) is float and round(value, 4) != value]
    origin = time.time() - now  # noqa: TID251 - only the wall clock is common to the nodes
    return json.dumps([origin, now - _IMPORTED_AT, dict(offsets[:_MAX_ITEMS])])


class ClockChange:
    """The difference between two results of `describe_clock`.

    Attributes:
        unconverted: The variables that may hold a reading, but are also used for something else.
    """

    def __init__(self, old: str, new: str) -> None:
        (old_origin, old_age, before), (new_origin, new_age, after) = json.loads(old or new), json.loads(new)
        self._shift = old_origin - new_origin if abs(old_origin - new_origin) > _MIN_SHIFT_SECONDS else 0.0
        # A script's clock may have an origin of its own. That shows in a difference that no set-up explains.
        differences = {name: after[name] - before[name] for name in before.keys() & after.keys()}
        self._own_shifts = {name: d for name, d in differences.items() if abs(d) > max(old_age, new_age) + 600}
        self._seen: set[int] = set()
        self.unconverted: list[str] = []

    def __bool__(self) -> bool:
        return bool(self._shift or self._own_shifts)

    def convert(self, name: str, value: Any, owner: object = None) -> Any:
        """Return the value that a variable, or an attribute or item of `owner`, has on this process's clock."""
        shift = self._shift + self._own_shifts.get(name, 0.0)
        if not shift or type(value) not in (int, float) or value in (0, -1):
            return value
        units = next(filter(None, (find_readings(file).get(name) for file in _list_sources(owner))), set())
        unit = max(units, default=0)
        if not unit or not abs(value) < _MIN_WALL_SECONDS * unit:
            return value
        if len(units) > 1 or (unit == 1 and type(value) is int):  # A counter may have the name of a reading.
            self.unconverted.append(name)
            return value
        return value + type(value)(shift * unit)

    def convert_members(self, value: Any, skipped: Mapping[int, object], depth: int = 3) -> None:
        """Convert the readings in a dict or an object that has been loaded, and in its parts that are not skipped."""
        table = getattr(value, "__dict__", None) if classify(value) in (Kind.OBJECT, Kind.FOREIGN) else value
        if not depth or id(value) in self._seen or not isinstance(table, dict) or len(table) > _MAX_ITEMS:
            return
        self._seen.add(id(value))
        for name, item in list(table.items()):
            if (converted := self.convert(str(name), item, value)) is not item:
                table[name] = converted
            elif id(item) not in skipped:
                self.convert_members(item, skipped, depth - 1)


def has_reading(path: str, value: object) -> bool:
    """Return whether a variable holds a time from any clock, by itself or as an item or an attribute."""
    table = getattr(value, "__dict__", None) if classify(value) is Kind.OBJECT else value
    members = table.items() if isinstance(table, dict) and len(table) <= _MAX_ITEMS else ()
    return any(_is_reading(str(name), each) for name, each in [(path.rpartition(".")[2], value), *members])


def _is_reading(name: str, value: object) -> bool:
    if not isinstance(value, float | datetime):
        return False
    # The wall clock is known by its value, and the monotonic clock by its source.
    is_wall_time = isinstance(value, datetime) or _MIN_WALL_SECONDS < value < 4 * _MIN_WALL_SECONDS
    return is_wall_time or any(any(find_readings(file).get(name, ())) for file in _list_sources(None))


def _list_sources(owner: object) -> list[str]:
    """Return the files that may assign to a member of `owner`: the files of its class, and of the running functions."""
    modules = [getattr(sys.modules.get(base.__module__), "__dict__", {}) for base in type(owner).__mro__]
    modules += [owner] if type(owner) is dict else []
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        modules.append(frame.f_globals)
        frame = frame.f_back
    own = (each for each in modules if not str(each.get("__name__")).startswith("disttrain_runtime."))
    return list(dict.fromkeys(str(each["__file__"]) for each in own if each.get("__file__")))


@functools.cache
def find_readings(path: str) -> dict[str, set[int]]:
    """Return, for each name that a file assigns to, the units per second of the readings, and 0 for other values."""
    source = "".join(linecache.getlines(path))
    assignments: list[tuple[str, ast.expr]] = []
    clocks = dict.fromkeys(_CLOCKS, 1) | {"monotonic_ns": 10**9, "perf_counter_ns": 10**9}
    with suppress(SyntaxError, ValueError):
        for node in ast.walk(ast.parse(source if any(name in source for name in _CLOCKS) else "")):
            assignments += _list_assignments(node)
            if isinstance(node, ast.alias) and node.asname and node.name in clocks:
                clocks[node.asname] = clocks[node.name]
    known = dict(clocks)
    for _ in range(4):  # A reading may pass through some functions and variables.
        known = {name: unit for name, value in assignments if name and (unit := _find_unit(value, known))} | clocks
    units: dict[str, set[int]] = {}
    for name, value in assignments:
        if any(isinstance(part, ast.Name) and part.id not in ("float", "math") for part in ast.walk(value)):
            units.setdefault(name, set()).add(_find_unit(value, known))
    return units


def _list_assignments(node: ast.AST) -> list[tuple[str, ast.expr]]:
    if isinstance(node, ast.FunctionDef):
        return [(node.name, part.value) for part in ast.walk(node) if isinstance(part, ast.Return) and part.value]
    if isinstance(node, ast.Dict):
        return [(_get_name(key), value) for key, value in zip(node.keys, node.values, strict=True)]
    if isinstance(node, ast.For) or (isinstance(node, ast.AugAssign) and not isinstance(node.op, ast.Add)):
        return [(_get_name(part), ast.Name("")) for part in getattr(node.target, "elts", [node.target])]
    if isinstance(node, ast.keyword):
        return [(node.arg or "", node.value)]
    if not isinstance(node, ast.Assign | ast.AnnAssign | ast.NamedExpr) or node.value is None:
        return []
    found: list[tuple[str, ast.expr]] = []
    for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
        if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
            found += zip(map(_get_name, target.elts), node.value.elts, strict=False)
        else:
            found += [(_get_name(part), node.value) for part in getattr(target, "elts", [target])]
    return found


def _get_name(node: ast.AST | None) -> str:
    node = node.slice if isinstance(node, ast.Subscript) else node
    return str(node.value if isinstance(node, ast.Constant) else getattr(node, "id", getattr(node, "attr", "")))


def _find_unit(node: ast.expr, known: Mapping[str, int]) -> int:
    if isinstance(node, ast.BinOp):
        left, right = _find_unit(node.left, known), _find_unit(node.right, known)
        if isinstance(node.op, ast.Add):
            return 0 if left and right else left or right
        # Any variable that is subtracted may be a reading from another file, which makes the result a duration.
        return left if isinstance(node.op, ast.Sub) and isinstance(node.right, ast.Constant) else 0
    if isinstance(node, ast.Call):
        is_conversion = _get_name(node.func) in ("int", "float", "round") and node.args
        return _find_unit(node.args[0] if is_conversion else node.func, known)
    return 0 if isinstance(node, ast.Constant) else known.get(_get_name(node), 0)
