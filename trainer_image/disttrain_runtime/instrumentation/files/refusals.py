"""Recognizes a check that ends the script if a path exists, as opposed to one that looks for a checkpoint to load.

Only the first of these two checks is a refusal. The second must see the files:

    if os.path.exists(args.out) and not args.resume:
        sys.exit("the output folder exists")
    last = os.path.join(args.out, "last.pt")
    if os.path.exists(last):
        model.load_state_dict(torch.load(last))

A check refuses if its statement is certain to raise or exit when the path exists, and not otherwise. Conditions without
calls, such as `not args.resume`, are evaluated in the frame. No call of the script is made.
"""

from __future__ import annotations

import ast
import copy
import functools
import itertools
import linecache
import re
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from traceback import walk_stack
from types import FrameType
from typing import Any

_PROBE = re.compile(r"exist|is_?(dir|file)|(list|iter|scan)dir|glob")
_EXIT = re.compile(r"(^|\.)_?(exit|quit|abort)$|parser\.error$")
_REPORT = re.compile(r"print|log|warn|error|write|barrier|destroy|cleanup")
_MAX_CALLS = 5
_MAX_GUARDED_LINES = 5
_FORWARDING_PACKAGES = sys.stdlib_module_names | {"disttrain_runtime"}


def is_refusal(frame: FrameType, callers: Collection[str]) -> bool:
    """Return whether a frame's current statement refuses a path. A return from one of the `callers` ends the script."""
    found = _list_checks(frame.f_code.co_filename).get(frame.f_lineno)
    if found is None:
        return False
    test, if_true, if_false = found
    calls = list(_list_calls(test))
    if len(calls) > _MAX_CALLS:
        return False
    variables = {**frame.f_globals, **frame.f_locals}
    may_return = frame.f_code.co_name in callers
    probes = [bool(_PROBE.search(ast.unparse(call))) for call in calls]

    def ends(results: Sequence[int]) -> bool:
        value = _evaluate(test, variables, results)
        return value is not None and _is_end(if_true if value else if_false, dict(variables), may_return)

    for others in itertools.product((0, 1), repeat=len(calls)):
        present, absent = ([n if p else o for p, o in zip(probes, others, strict=True)] for n in (1, 0))
        if ends(present) and not ends(absent):
            return True
    return False


def handles_taken_name() -> bool:
    """Return whether the code that creates a path catches `FileExistsError`, as for a lock or a shared header."""
    frames = (frame for frame, _ in walk_stack(sys._getframe()))
    callers = (f for f in frames if str(f.f_globals.get("__name__")).partition(".")[0] not in _FORWARDING_PACKAGES)
    caller = next(callers, None)
    return caller is not None and caller.f_lineno in _list_guarded_lines(caller.f_code.co_filename)


@functools.cache
def _list_guarded_lines(path: str) -> set[int]:
    lines: set[int] = set()
    for node in ast.walk(_parse_file(path)):
        if isinstance(node, ast.Try):
            caught = [ast.unparse(each.type) if each.type else "Exception" for each in node.handlers]
        elif isinstance(node, ast.With):
            caught = [text for item in node.items if "suppress(" in (text := ast.unparse(item))]
        else:
            continue
        body = range(node.lineno, (node.body[-1].end_lineno or 0) + 1)
        # A general handler around much code reports errors, and does not expect this one.
        pattern = "FileExistsError" if len(body) > _MAX_GUARDED_LINES else "FileExistsError|OSError|IOError|Exception"
        if re.search(pattern, " ".join(caught)):
            lines.update(body)
    return lines


def _parse_file(path: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(path)))
    except (SyntaxError, ValueError):
        return ast.parse("")


@functools.cache
def _list_checks(path: str) -> dict[int, tuple[ast.expr, list[ast.stmt], list[ast.stmt]]]:
    """Return, by line, each condition and the statements that follow if it is true and if it is false."""
    tree = _parse_file(path)
    checks = {}
    blocks = (getattr(node, name, None) for node in ast.walk(tree) for name in ("body", "orelse"))
    for block in (block for block in blocks if isinstance(block, list)):
        for previous, node in zip([None, *block], block, strict=False):
            if not isinstance(node, ast.If | ast.Assert):
                continue
            if_true, if_false = (node.body, node.orelse) if isinstance(node, ast.If) else ([], [ast.Raise()])
            tests = [(node.test, node.test)]
            if isinstance(previous, ast.Assign) and isinstance(target := previous.targets[0], ast.Name):
                uses = [n for n in ast.walk(node.test) if isinstance(n, ast.Name) and n.id == target.id]
                tests += [(previous.value, _replace(node.test, dict.fromkeys(uses, previous.value)))] if uses else []
            for place, test in tests:
                for line in range(place.lineno, (place.end_lineno or 0) + 1):
                    checks[line] = test, if_true, if_false
    return checks


def _replace(test: ast.expr, nodes: Mapping[Any, ast.expr]) -> ast.expr:
    return copy.deepcopy(test, {id(old): new for old, new in nodes.items()})


def _list_calls(node: ast.AST) -> Iterator[ast.Call]:
    if isinstance(node, ast.Call):
        yield node
    else:
        for child in ast.iter_child_nodes(node):
            yield from _list_calls(child)


def _evaluate(test: ast.expr, variables: dict[str, Any], results: Sequence[int] = ()) -> bool | None:
    """Return the value of a condition whose calls have these results, or None if that is unknown."""
    try:
        names = {call: ast.Name(f"disttrain_result_{n}") for call, n in zip(_list_calls(test), results, strict=True)}
        return bool(
            eval(ast.unparse(_replace(test, names)), variables, {"disttrain_result_0": 0, "disttrain_result_1": 1})
        )
    except Exception:  # The script's objects may fail in any way when they are inspected.
        return None


def _is_end(block: Sequence[ast.stmt], variables: dict[str, Any], may_return: bool) -> bool:
    for node in block:
        called = ast.unparse(node.value.func) if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call) else ""
        if isinstance(node, ast.Raise) or _EXIT.search(called):
            return True
        if isinstance(node, ast.Return):
            return may_return and not any(isinstance(part, ast.Name) for part in ast.walk(node))
        if isinstance(node, ast.Assert) and _evaluate(node.test, variables) is False:
            return True
        if isinstance(node, ast.If) and (value := _evaluate(node.test, variables)) is not None:
            return _is_end(
                [*(node.body if value else node.orelse), *block[block.index(node) + 1 :]], variables, may_return
            )
        for part in ast.walk(node):
            if isinstance(part, ast.Return | ast.Break | ast.Continue):
                return False
            if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Store):
                variables.pop(part.id, None)
        if called and not _REPORT.search(called):  # It may resume and train before it exits.
            return False
    return False
