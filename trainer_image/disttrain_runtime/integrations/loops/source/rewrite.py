"""Chooses the loops of a module that may train, and makes them report their iterations. Pure.

    for x in items:           with Loop(...) as loop:
        ...           ->          for x in loop.iterate(items):
                                      ...

A loop may train if it calls `backward`, an optimizer's `step`, a function of its module that does, or a function that
is named like one. A module without such a loop is searched again for calls of the imported functions that step an
optimizer.
"""

from __future__ import annotations

import ast
import hashlib
import re
from collections.abc import Collection, Iterator

MARKS_MODULE = "disttrain_runtime.integrations.loops.source.marks"
STEP = ".step("
"""Stands for a training step among the names of functions. Like them, it occurs in the source of its callers."""
_TRAINING_NAME = re.compile(
    r"^_*(run_|do_)?(train|training|fit)(_(one_|an_|single_)?(epoch|step|batch|iter\w*|loop))?$"
)
_COMPILERS = re.compile(r"\b(compile|jit|njit|script|script_method|export|script_if_tracing)\b")
_Function = ast.FunctionDef | ast.AsyncFunctionDef
_Loop = ast.For | ast.While


def rewrite_loops(tree: ast.Module, file_name: str, *, imported: Collection[str] = ()) -> dict[str, str]:
    """Rewrite a module in place, and return a digest of the code of each loop that may train, by its key.

    Args:
        tree: The parsed module.
        file_name: The name of its file, which becomes part of each loop's key.
        imported: The names of further functions and methods that train, whichever module or object has them.
    """
    rewriter = _Rewriter(_find_training_functions(tree, imported), imported)
    if not (loops := {node for node in ast.walk(tree) if isinstance(node, _Loop) and rewriter.may_train(node)}):
        return {}
    nests = list(_list_nests(tree, loops, file_name))
    shapes = [shape for _, shape in nests]
    for index, (outermost, shape) in enumerate(nests):
        # An added loop of the same shape must not get the key of the one that follows it.
        prefix = _hash(f"{shape} {shapes[:index].count(shape)} of {shapes.count(shape)}")
        members = (node for node in ast.walk(outermost) if isinstance(node, _Loop) and node in loops)
        rewriter.keys |= {node: f"{prefix}.{n}" for n, node in enumerate(sorted(members, key=lambda x: x.lineno))}
    digests = {key: _hash(ast.unparse(loop)) for loop, key in rewriter.keys.items()}
    ast.fix_missing_locations(rewriter.visit(tree))
    return digests


def rewrite_advances(tree: ast.Module) -> bool:
    """Make a module without training loops count the items of the generators that it holds or is given.

    Returns:
        Whether the module has changed.
    """
    calls = list(_list_advances(tree, None))
    for call in calls:
        call.args[:0] = [call.func, ast.Constant(_name_iterator(call))]
        call.func = ast.Name("_disttrain_advance", ast.Load())
    if calls:  # Dynamo can trace a global function, but not `__import__`.
        index = next(i for i, node in enumerate(tree.body) if not _is_preamble(node))
        tree.body[index:index] = ast.parse(f"from {MARKS_MODULE} import advance_generator as _disttrain_advance").body
        ast.fix_missing_locations(tree)
    return bool(calls)


def list_callees(tree: ast.Module) -> Iterator[tuple[str, set[str]]]:
    """Yield each function's name and its callees, with `STEP` if that is a backward pass and an optimizer's step.

    A name of one word is left out, because any object may have a method such as `update`.
    """
    for node in ast.walk(tree):
        if isinstance(node, _Function) and re.search("[a-zA-Z]_[a-zA-Z]|[a-z][A-Z]", node.name):
            calls = list(_list_calls(node))
            names = {_get_name(call.func) for call in calls}
            is_step = any("backward" in name for name in names) and any(map(_is_step, calls))
            yield node.name, names | {STEP} if is_step else names


def _is_preamble(node: ast.stmt) -> bool:
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_docstring or (isinstance(node, ast.ImportFrom) and node.module == "__future__")


def _is_compiled(node: ast.AST) -> bool:
    decorators = node.decorator_list if isinstance(node, _Function | ast.ClassDef) else []
    return any(_COMPILERS.search(ast.unparse(decorator)) for decorator in decorators)


def _list_advances(node: ast.AST, function: _Function | None) -> Iterator[ast.Call]:
    """Yield each `next` in a function whose argument is not a variable that the function assigns to."""
    if function is not None and isinstance(node, ast.Call) and (text := _name_iterator(node)):
        names = (each for each in ast.walk(function) if isinstance(each, ast.Name))
        if not any(each.id == text and isinstance(each.ctx, ast.Store) for each in names):
            yield node
    if not _is_compiled(node):
        for child in ast.iter_child_nodes(node):
            yield from _list_advances(child, node if isinstance(node, _Function) else function)


def _name_iterator(call: ast.Call) -> str:
    """Return the variable or attribute that a call passes to `next`, or an empty string."""
    is_next = isinstance(call.func, ast.Name) and call.func.id == "next" and call.args and not call.keywords
    text = ast.unparse(call.args[0]) if is_next else ""
    return text if re.fullmatch(r"""[\w.]+(\[(\d+|'\w+')\])?""", text) else ""


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:12]


def _list_nests(node: ast.AST, loops: Collection[ast.AST], scope: str) -> Iterator[tuple[ast.AST, str]]:
    """Yield the outermost of the `loops` below a node, each with its scope and the kinds of the loops inside it."""
    for child in ast.iter_child_nodes(node):
        if child in loops:
            yield child, f"{scope} {type(child).__name__}({','.join(x for _, x in _list_nests(child, loops, ''))})"
        elif not isinstance(child, ast.expr):
            is_scope = isinstance(child, _Function | ast.ClassDef)
            yield from _list_nests(child, loops, f"{scope}.{vars(child)['name']}" if is_scope else scope)


def _get_name(node: ast.expr) -> str:
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def _list_calls(node: ast.AST) -> Iterator[ast.Call]:
    return (child for child in ast.walk(node) if isinstance(child, ast.Call))


def _is_step(call: ast.Call) -> bool:
    is_step = _get_name(call.func) == "step" and "opt" in ast.unparse(call).lower()
    return is_step and "sched" not in ast.unparse(call.func).lower()


def _may_update(call: ast.Call, functions: Collection[str], imported: Collection[str]) -> bool:
    name = _get_name(call.func)
    owner = ast.unparse(call.func.value).lower() if isinstance(call.func, ast.Attribute) else ""
    arguments = [ast.unparse(argument).lower() for argument in (*call.args, *call.keywords)]
    if name == "backward" or name in imported or _is_step(call):
        return True
    if name in functions and owner in ("", "self", "super()"):
        return True
    if name in ("train", "fit") and owner not in ("", "self"):  # `model.train()` only sets a mode.
        return "trainer" in owner and name == "train"
    has_both = any("loss" in text for text in arguments) and any("optim" in text for text in arguments)
    return bool(_TRAINING_NAME.match(name)) or (has_both and not re.search("save|checkpoint|log|print", name))


def _find_training_functions(tree: ast.Module, imported: Collection[str]) -> set[str]:
    calls = [(node.name, list(_list_calls(node))) for node in ast.walk(tree) if isinstance(node, _Function)]
    names: set[str] = set()
    while new := {n for n, own in calls if n not in names and any(_may_update(call, names, imported) for call in own)}:
        names |= new
    return names


def _walk_scope(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and its descendants, without the bodies of functions and classes."""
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

    def __init__(self, functions: Collection[str], imported: Collection[str]) -> None:
        self.keys: dict[ast.AST, str] = {}
        self._functions = functions
        self._imported = imported

    def may_train(self, loop: _Loop) -> bool:
        return any(_may_update(call, self._functions, self._imported) for call in _list_calls(loop))

    def visit(self, node: ast.AST) -> ast.AST:  # type: ignore[explicit-override]  # Any Python loads this.
        if _is_compiled(node):
            return node
        self.generic_visit(node)
        if isinstance(node, _Loop) and node in self.keys:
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
        target = ast.unparse(loop.target) if isinstance(loop, ast.For) else ""
        arguments = self.keys[loop], loop.lineno, target, assigned, can_skip
        item = ast.withitem(_parse(f"{self._MARKS}.Loop{arguments}", header), ast.Name(name, ast.Store()))
        return ast.copy_location(ast.With([item], [loop]), header)

    def _rewrite_next(self, call: ast.Call) -> ast.Call:
        """Count the items that are taken from an iterator in a variable."""
        if not (text := _name_iterator(call)):
            return call
        counted = _parse_call(f"{self._MARKS}.advance(next, {text!r})", call)
        counted.args += call.args
        return counted
