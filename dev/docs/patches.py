"""Generates the page of the runtime's features and of the functions that they replace.

The declarations are read from the source, because importing them would need every framework.
"""

from __future__ import annotations

import ast
from dataclasses import dataclass
from pathlib import Path

from dev.docs.markup import escape_text, format_code, format_table, join_blocks, make_anchor
from disttrain_contract.features import DEPENDENTS, DISABLE_VARIABLE, Feature, Switch
from disttrain_runtime.system.patching import Scope, expand_target

_DURATIONS = {Scope.PROCESS: "Process", Scope.PARENT: "Process, not in forks", Scope.BLOCK: "Temporary"}
_INTRODUCTION = f"""\
The runtime wraps or replaces these functions of other packages in a job's processes. Each belongs to a feature. If a
program behaves differently than under torchrun,
[find the feature](../troubleshooting.md#a-program-behaves-differently-than-under-torchrun) by switching some off with
the variable `{DISABLE_VARIABLE}`:"""
_EXAMPLE = f"disttrain run --local --env {DISABLE_VARIABLE}=repeated-files,step-timing -- python train.py"
_RULES = """\
An unknown name is an error. `status.instrumentation.message` names each feature that is off, and what the job loses.
A feature also switches itself off after an error of its own, and the same message gives the reason."""
_NOTATION = """\
A function is replaced only once the program imports its package and the feature needs it. A temporary patch of a method
often changes only one object, such as the trainer during its call. A `*` stands for any ending. The entries for
`lightning.pytorch` also apply to `pytorch_lightning`. In Python 3.10, the entries for `os` also apply to the copies in
pathlib."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Declaration:
    """One `Patch` at the top level of a module, whose `path` is relative to the repository."""

    target: str
    feature: Feature
    scope: Scope
    path: Path


def read_declarations(repository: Path) -> list[Declaration]:
    """Return the patches of the runtime.

    Raises:
        ValueError: A patch is not assigned at the top level of its module, or its arguments are not literal.
    """
    declarations = []
    for path in sorted((repository / "trainer_image" / "disttrain_runtime").rglob("*.py")):
        if "Patch(" not in (source := path.read_text()):
            continue
        tree = ast.parse(source)
        assigned = [node.value for node in tree.body if isinstance(node, ast.Assign)]
        for node in ast.walk(tree):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "Patch":
                if node not in assigned or not isinstance(target := node.args[0], ast.Constant):
                    raise ValueError(
                        f"{path}:{node.lineno}: declare this patch at the top level, with a literal target"
                    )
                names = {each.arg: ast.unparse(each.value).rpartition(".")[2] for each in node.keywords}
                feature, scope = Feature[names["feature"]], Scope[names["scope"]]
                declarations.append(
                    Declaration(
                        target=str(target.value), feature=feature, scope=scope, path=path.relative_to(repository)
                    )
                )
    return declarations


def render_page(repository: Path) -> str:
    """Return the page."""
    declarations = read_declarations(repository)
    groups = {feature: [each for each in declarations if each.feature is feature] for feature in Feature}
    rows = [
        (
            f"[`{each.value}`]({make_anchor(each.value)})" if groups[each] else f"`{each.value}`",
            each.purpose,
            _describe_loss(each),
        )
        for each in Feature
    ]
    blocks = ["# Replaced functions", _INTRODUCTION, format_code(_EXAMPLE, "sh"), _RULES, "## Features"]
    blocks += [format_table(("Name", "Purpose", "If it is off"), rows), "## Functions", _NOTATION]
    for feature, group in groups.items():
        if group:
            blocks += [
                f"### {feature.value}",
                format_table(("Owner", "Functions", "Duration", "Code"), _list_rows(group)),
            ]
    return join_blocks(blocks)


def _describe_loss(feature: Feature) -> str:
    if feature.switch is Switch.NONE:
        return f"It has no switch. {escape_text(feature.loss)}."
    dependents = ", ".join(f"`{each.value}`" for each in DEPENDENTS.get(feature, ()))
    return f"{escape_text(feature.loss)}." + (f" These are then off too: {dependents}." if dependents else "")


def _list_rows(declarations: list[Declaration]) -> list[tuple[str, str, str, str]]:
    groups: dict[tuple[str, Scope, Path], list[str]] = {}
    for declaration in declarations:
        for target in expand_target(declaration.target):
            owner, _, name = target.replace(":", ".").rpartition(".")
            groups.setdefault((owner, declaration.scope, declaration.path), []).append(f"`{name}`")
    return [
        (f"`{owner}`", ", ".join(names), _DURATIONS[scope], f"[`{'/'.join(path.parts[2:])}`](../../{path})")
        for (owner, scope, path), names in groups.items()
    ]
