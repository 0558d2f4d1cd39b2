"""Render the Python references from signatures and Google docstrings.

griffe reads the source without importing it, so this needs no torch.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import griffe

from dev.docs.markup import escape_text, format_code, format_table, join_blocks

SDK_INTRODUCTION = """\
# Python SDK

Import these names from `disttrain.sdk`. The SDK is synchronous and typed, and imports neither torch nor the operator.
See the [guide](../client.md#train-from-python) for examples."""
RUNTIME_INTRODUCTION = """\
# Loops and Task

Training code imports `Task` and the functions below from `disttrain_runtime`,
and `Counted` and `TaskEvent` from `disttrain_runtime.task`. Every worker pod has this package. See the guides for
[`protect`](../scripts.md#protect-any-trainer), for [your own loop](../scripts.md#your-own-loop) and for
[tasks](../training/task.md)."""
RUNTIME_NAMES = (
    "protect",
    "LoopSession",
    "log_metrics",
    "Task",
    "task.Counted",
    "task.TaskEvent",
    "load_extra_state",
    "register_state",
    "ignore_state",
)
MAX_SIGNATURE_LENGTH = 88


def render_sdk_page(source_root: Path) -> str:
    """Return the page for everything in `disttrain.sdk.__all__`: the client first, and the errors last."""
    names = sorted(
        map(str, _read_module(source_root, "disttrain.sdk").exports or ()), key=lambda name: (name != "Client", name)
    )
    objects = [_find_object(source_root, f"disttrain.sdk.{name}") for name in names]
    errors = [obj for obj in objects if obj.is_class and obj.parent.name.endswith("errors") and obj.bases]
    rows = [(f"`{error.name}`", f"`{error.bases[0]}`", _summarize(error)) for error in errors]
    sections = [block for obj in objects if obj not in errors for block in _render_object(obj, obj.name)]
    return join_blocks([SDK_INTRODUCTION, *sections, "## Errors", format_table(("Error", "Base", "Meaning"), rows)])


def render_runtime_page(source_root: Path) -> str:
    """Return the page for the names that training code uses."""
    objects = [_find_object(source_root, f"disttrain_runtime.{name}") for name in RUNTIME_NAMES]
    return join_blocks([RUNTIME_INTRODUCTION, *(block for obj in objects for block in _render_object(obj, obj.name))])


@cache
def _read_module(source_root: Path, name: str) -> griffe.Module:
    """Read a single module. Loading the whole runtime would take seconds."""
    path = source_root.joinpath(*name.split("."))
    path = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return griffe.visit(name, path, path.read_text())


def _find_object(source_root: Path, path: str) -> Any:
    """Return the definition of a dotted name, following imports."""
    module, _, name = path.rpartition(".")
    member = _read_module(source_root, module).members[name]
    return _find_object(source_root, member.target_path) if isinstance(member, griffe.Alias) else member


def _render_object(obj: Any, title: str) -> Iterator[str]:
    yield f"{'###' if '.' in title else '##'} {title}"
    if obj.is_function:
        yield format_code(_format_signature(obj.name, obj), "python")
    elif obj.is_attribute:
        yield format_code(f"{obj.name} = {obj.value}", "python")
    constructor = obj.members.get("__init__")
    if constructor is not None:
        yield format_code(_format_signature(obj.name, constructor), "python")
    yield from _render_docstring(obj)
    if constructor is not None:
        yield from _render_docstring(constructor)
    if not obj.is_class:
        return
    members = {name: member for name, member in obj.members.items() if not name.startswith("_")}
    sections = (section for section in _parse_docstring(obj) if section.kind.value == "attributes")
    listed = {item.name: item.description for section in sections for item in section.value}
    rows = [
        _describe_attribute(member, listed.get(name, ""))
        for name, member in members.items()
        # What a constructor assigns is public only if it is documented.
        if member.is_attribute and (name in listed or member.docstring or not _is_defined_in(member, constructor))
    ]
    if rows:
        yield format_table(("Attribute", "Type", "Description"), rows)
    for method in (member for member in members.values() if member.is_function):
        yield from _render_object(method, f"{title}.{method.name}")


def _is_defined_in(member: Any, function: Any) -> bool:
    return function is not None and function.lineno <= member.lineno <= function.endlineno


def _describe_attribute(attribute: Any, description: str) -> tuple[str, str, str]:
    """Return a table row. Only a literal default is shown, because the reader cannot look up the others."""
    is_literal = attribute.annotation and isinstance(attribute.value, str) and attribute.value != "None"
    text = (escape_text(description) or _summarize(attribute)) + (
        f" Default: `{attribute.value}`." if is_literal else ""
    )
    return f"`{attribute.name}`", f"`{attribute.annotation}`" if attribute.annotation else "", text


def _summarize(obj: Any) -> str:
    """Return the prose of a docstring for a table cell."""
    return " ".join(escape_text(section.value) for section in _parse_docstring(obj) if section.kind.value == "text")


def _format_signature(name: str, function: griffe.Function) -> str:
    parts: list[str] = []
    for parameter in function.parameters:
        prefix = {griffe.ParameterKind.var_positional: "*", griffe.ParameterKind.var_keyword: "**"}.get(parameter.kind)
        if parameter.name in ("self", "cls"):
            continue
        if parameter.kind is griffe.ParameterKind.keyword_only and not any(part.startswith("*") for part in parts):
            parts.append("*")
        annotation = f": {parameter.annotation}" if parameter.annotation else ""
        default = f" = {parameter.default}" if parameter.default is not None and not prefix else ""
        parts.append(f"{prefix or ''}{parameter.name}{annotation}{default}")
    result = f" -> {function.returns}" if function.returns and function.name != "__init__" else ""
    decorator = "@classmethod\n" if "classmethod" in function.labels else ""
    line = f"{name}({', '.join(parts)}){result}"
    if len(line) > MAX_SIGNATURE_LENGTH:
        line = "\n".join([f"{name}(", *(f"    {part}," for part in parts), f"){result}"])
    return decorator + line


def _parse_docstring(obj: Any) -> list[Any]:
    if obj.docstring is None:
        return []
    return griffe.parse_google(obj.docstring, warnings=False, returns_multiple_items=False, returns_named_value=False)


def _render_docstring(obj: Any) -> Iterator[str]:
    for section in _parse_docstring(obj):
        match kind := section.kind.value:
            case "text":
                yield escape_text(section.value)
            case "attributes":
                pass  # They are shown together with the other attributes of the class.
            case "parameters" | "other parameters":
                rows = [(f"`{item.name}`", escape_text(item.description)) for item in section.value]
                yield format_table(("Argument", "Description"), rows)
            case "raises":
                rows = [(f"`{item.annotation}`", escape_text(item.description)) for item in section.value]
                yield format_table(("Raises", "When"), rows)
            case "returns" | "yields":
                yield f"**{kind.capitalize()}:** {escape_text(' '.join(item.description for item in section.value))}"
            case "admonition" if section.title.startswith("Example"):
                yield format_code(textwrap.dedent(section.value.description), "python")
            case "admonition":
                yield f"**{section.title}:** {escape_text(section.value.description)}"
            case "examples":
                yield format_code("\n\n".join(text for _, text in section.value), "python")
            case _:
                raise ValueError(f"the docstring of {obj.path} has a section {kind!r}, which the reference cannot show")
