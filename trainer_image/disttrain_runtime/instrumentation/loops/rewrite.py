"""Chooses the loops of a module that may train, and makes them report their iterations. Pure.

    for x in items:           with Loop(...) as loop:
        ...           ->          for x in loop.iterate(items):
                                      ...

A loop may train if its header calls `resumable`. When loops are searched for, it also may if it calls `backward`, an
optimizer's `step`, a function of its module that does, or a function that is named like one.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection, Iterator

MARKS_MODULE = "disttrain_runtime.instrumentation.loops.marks"
MARK = "resumable"
_TRAINING_NAME = re.compile(
    r"^_*(run_|do_)?(train|training|fit)(_(one_|an_|single_)?(epoch|step|batch|iter\w*|loop))?$"
)
_COMPILERS = re.compile(r"\b(compile|jit|njit|script|script_method|export|script_if_tracing)\b")
_Function = ast.FunctionDef | ast.AsyncFunctionDef
_Loop = ast.For | ast.While


def rewrite_loops(tree: ast.Module, source_id: str, *, searches: bool) -> bool:
    """Rewrite a module in place, and return whether it has a loop that may train.

    Args:
        tree: The parsed module.
        source_id: A digest of its source, which becomes part of each loop's key.
        searches: Whether to choose loops that have no mark.
    """
    rewriter = _Rewriter(source_id, _find_training_functions(tree) if searches else None)
    if not any(isinstance(node, _Loop) and rewriter.may_train(node) for node in ast.walk(tree)):
        return False
    ast.fix_missing_locations(rewriter.visit(tree))
    return True


def _get_name(node: ast.expr) -> str:
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def _list_calls(node: ast.AST) -> Iterator[ast.Call]:
    return (child for child in ast.walk(node) if isinstance(child, ast.Call))


def _may_update(call: ast.Call, functions: Collection[str]) -> bool:
    name = _get_name(call.func)
    owner = ast.unparse(call.func.value).lower() if isinstance(call.func, ast.Attribute) else ""
    arguments = [ast.unparse(argument).lower() for argument in (*call.args, *call.keywords)]
    if name == "backward" or (name == "step" and "opt" in " ".join([owner, *arguments]) and "sched" not in owner):
        return True
    if name in functions and owner in ("", "self", "super()"):
        return True
    if name in ("train", "fit") and owner not in ("", "self"):  # `model.train()` only sets a mode.
        return "trainer" in owner and name == "train"
    has_both = any("loss" in text for text in arguments) and any("optim" in text for text in arguments)
    return bool(_TRAINING_NAME.match(name)) or (has_both and not re.search("save|checkpoint|log|print", name))


def _find_training_functions(tree: ast.Module) -> set[str]:
    calls = [(node.name, list(_list_calls(node))) for node in ast.walk(tree) if isinstance(node, _Function)]
    names: set[str] = set()
    while new := {n for n, own in calls if n not in names and any(_may_update(call, names) for call in own)}:
        names |= new
    return names


def _walk_scope(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and what is below it, without the bodies of functions and classes."""
    yield node
    for child in ast.iter_child_nodes(node):
        if isinstance(child, _Function | ast.Lambda | ast.ClassDef):
            yield child
        else:
            yield from _walk_scope(child)


def _parse(text: str, at: ast.AST) -> ast.expr:
    expression = ast.parse(text, mode="eval").body
    for node in ast.walk(expression):
        ast.copy_location(node, at)
    return expression


def _parse_call(text: str, at: ast.AST) -> ast.Call:
    call = _parse(text, at)
    assert isinstance(call, ast.Call)
    return call


class _Rewriter(ast.NodeTransformer):
    _MARKS = f"__import__({MARKS_MODULE!r}, None, None, ('Loop',))"

    def __init__(self, source_id: str, functions: Collection[str] | None) -> None:
        self._source_id = source_id
        self._functions = functions

    def may_train(self, loop: _Loop) -> bool:
        header = loop.iter if isinstance(loop, ast.For) else loop.test
        if any(_get_name(call.func) == MARK for call in _list_calls(header)):
            return True
        functions = self._functions
        return functions is not None and any(_may_update(call, functions) for call in _list_calls(loop))

    def visit(self, node: ast.AST) -> ast.AST:  # type: ignore[explicit-override]  # Any Python loads this.
        if isinstance(node, _Function | ast.ClassDef) and _COMPILERS.search(
            " ".join(map(ast.unparse, node.decorator_list))
        ):
            return node
        is_training = isinstance(node, _Loop) and self.may_train(node)
        self.generic_visit(node)
        if isinstance(node, _Loop) and is_training:
            return self._rewrite_loop(node)
        return self._rewrite_next(node) if isinstance(node, ast.Call) else node

    def _rewrite_loop(self, loop: _Loop) -> ast.stmt:
        inside = list(_walk_scope(loop))
        if any(isinstance(node, ast.Yield | ast.YieldFrom | ast.Await) for node in inside):
            return loop  # Other loops would begin and end while this one is suspended.
        stored = {node.id for node in inside if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
        assigned = tuple(sorted(name for name in stored if not name.startswith("_disttrain_")))
        can_skip = not loop.orelse and not any(isinstance(node, ast.Return) for node in inside)
        name = f"_disttrain_loop_{loop.lineno}"
        header = ast.Pass(
            lineno=loop.lineno, end_lineno=loop.lineno, col_offset=loop.col_offset, end_col_offset=loop.col_offset
        )
        if isinstance(loop, ast.For):
            call = _parse_call(f"{name}.iterate()", header)
            call.args = [loop.iter]
            loop.iter = call
        else:
            reentered = ast.BoolOp(ast.Or(), [_parse(f"{name}.is_reentered", header), loop.test])
            loop.test = ast.BoolOp(ast.And(), [_parse(f"{name}.begin_iteration()", header), reentered])
        flag = ast.Attribute(ast.Name(name, ast.Load()), "is_exhausted", ast.Store())
        loop.orelse.insert(0, ast.copy_location(ast.Assign([flag], ast.Constant(True)), header))
        key = f"{self._source_id}:{loop.lineno}"
        item = ast.withitem(_parse(f"{self._MARKS}.Loop{key, assigned, can_skip}", header), ast.Name(name, ast.Store()))
        return ast.copy_location(ast.With([item], [loop]), header)

    def _rewrite_next(self, call: ast.Call) -> ast.Call:
        """Count the items that are taken from an iterator in a variable."""
        text = (
            ast.unparse(call.args[0])
            if call.args and isinstance(call.func, ast.Name) and call.func.id == "next"
            else ""
        )
        if not re.fullmatch(r"""[\w.]+(\[(\d+|'\w+')\])?""", text) or call.keywords:
            return call
        counted = _parse_call(f"{self._MARKS}.advance(next, {text!r})", call)
        counted.args += call.args
        return counted
