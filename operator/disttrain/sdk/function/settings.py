"""Finds the statements outside a function that configure training, such as `torch.manual_seed(0)`.

They are not sent, so the job would succeed with another result than the same code has on the user's machine.
"""

from __future__ import annotations

import ast
import logging
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from types import FunctionType, ModuleType

from disttrain.sdk.errors import BadInput
from disttrain.sdk.function import modules
from disttrain.sdk.function.sources import ModuleSource, Namespace

logger = logging.getLogger(__name__)

_SEEDING = re.compile(r"(?i)(\w+\.)*\w*seed\w*")
_TORCH_SETTING = re.compile(r"torch\.(backends\..+|(\w+\.)*(set|use)_\w+)")
_VARIABLE = re.compile(r"(?:os\.)?environ\['(\w+)'\]")


def check_settings(function: FunctionType, script: str, paths: Collection[str], variables: Collection[str]) -> None:
    """Refuse the settings that change the result and are not sent, and log a warning about those that may.

    Args:
        function: The function that the workers call.
        script: The script that calls it.
        paths: The files of the user's modules that are sent.
        variables: The names of the job's environment variables.

    Raises:
        BadInput: Only code that is not sent sets the seed or the default dtype, or changes a module that is sent.
    """
    namespaces: list[Namespace] = [vars(sys.modules["__main__"])]
    trees = [ast.parse(script)]
    if modules.can_import(function.__module__):
        trees += ModuleSource(function.__globals__).trees
    else:
        namespaces.append(function.__globals__)
    sent = {target for tree in trees for node in ast.walk(tree) for target in _list_targets(node)}
    calls = (node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Call))
    is_seeded = any(_SEEDING.fullmatch(ast.unparse(call.func)) for call in calls)
    packages = {path.partition("/")[0].removesuffix(".py") for path in paths}
    dropped: set[str] = set()
    for namespace in namespaces:
        source = ModuleSource(namespace)
        own_names = set(_list_imported_names(source.imports, packages))
        statements = _list_reached_statements(source, function.__name__)
        for statement, target in ((s, t) for s in statements for t in _list_targets(s) if t not in sent):
            root = re.split(r"\W", target)[0]
            is_call = isinstance(statement, ast.Expr)
            is_global = "." not in target or isinstance(namespace.get(root), ModuleType)
            is_seeding = is_call and is_global and bool(_SEEDING.fullmatch(target))
            changes_module = root in own_names and (not is_call or target.endswith(".update"))
            if (is_seeding and not is_seeded) or changes_module or target == "torch.set_default_dtype":
                raise BadInput(
                    f"`{ast.unparse(statement)}` is outside {function.__name__}, so it would not run in the workers",
                    hint="move that line into the function",
                )
            variable = _VARIABLE.fullmatch(target)
            if is_seeding or _TORCH_SETTING.fullmatch(target) or (variable and variable[1] not in variables):
                dropped.add(target)
    # The values are left out, because a variable may hold a token.
    if names := ", ".join(sorted(dropped - {"os.environ['KUBECONFIG']"})):
        logger.warning(
            "these settings are outside %s, so they do not apply in the workers: %s. If training needs them, move them "
            "into the function, or pass variables in env or secrets",
            function.__name__,
            names,
        )


def list_assigned_attributes(source: ModuleSource, owner: str) -> set[str]:
    """Return the attributes of `owner` that top-level statements assign to or into, as in `owner.name[0] = 1`."""
    statements = _list_statements([statement for tree in source.trees for statement in tree.body], "")
    targets = (target for s in statements if not isinstance(s, ast.Expr) for target in _list_targets(s))
    return {match[1] for target in targets if (match := re.match(rf"{owner}\.(\w+)", target))}


def _list_reached_statements(source: ModuleSource, function_name: str) -> Iterator[ast.stmt]:
    """Yield what `_list_statements` does, and the statements of the source's other functions that these call."""
    pending = list(_list_statements([statement for tree in source.trees for statement in tree.body], function_name))
    helpers = {s.name: s for s in pending if isinstance(s, ast.FunctionDef) and s.name != function_name}
    while pending:
        statement = pending.pop(0)
        yield statement
        if not isinstance(statement, ast.FunctionDef | ast.ClassDef):
            for node in ast.walk(statement):
                if isinstance(node, ast.Call) and (helper := helpers.pop(ast.unparse(node.func), None)):
                    pending += _list_statements(helper.body, function_name)


def _list_statements(body: Sequence[ast.stmt], function_name: str) -> Iterator[ast.stmt]:
    """Yield the statements at the top level, and those of the functions that submit this function."""
    for statement in body:
        if isinstance(statement, ast.If | ast.For):
            yield from _list_statements([*statement.body, *statement.orelse], function_name)
        elif isinstance(statement, ast.Try | ast.With) or _is_submitting(statement, function_name):
            yield from _list_statements(getattr(statement, "body", ()), function_name)
        else:
            yield statement


def _is_submitting(statement: ast.stmt, function_name: str) -> bool:
    """Return whether a statement defines a function that passes the named one to `train`."""
    return isinstance(statement, ast.FunctionDef) and any(
        isinstance(argument, ast.Name) and argument.id == function_name
        for node in ast.walk(statement)
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "train"
        for argument in (*node.args, *(keyword.value for keyword in node.keywords))
    )


def _list_targets(node: ast.AST) -> list[str]:
    """Return the function that a statement calls, or the attributes and items that it assigns."""
    targets: list[ast.expr] = []
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        callee = ast.unparse(node.value.func)
        arguments = node.value.args
        if callee.endswith("environ.setdefault") and arguments:
            return [f"{callee.removesuffix('.setdefault')}[{ast.unparse(arguments[0])}]"]
        return [callee]
    if isinstance(node, ast.Assign):
        targets = node.targets
    elif isinstance(node, ast.AugAssign):
        targets = [node.target]
    return [ast.unparse(target) for target in targets if isinstance(target, ast.Attribute | ast.Subscript)]


def _list_imported_names(imports: Iterable[ast.Import | ast.ImportFrom], packages: Collection[str]) -> Iterator[str]:
    """Yield the names that import statements bind to these packages or to their contents."""
    for node in imports:
        for alias in node.names:
            module = (node.module or "") if isinstance(node, ast.ImportFrom) else alias.name
            if module.partition(".")[0] in packages:
                yield alias.asname or alias.name.partition(".")[0]
