"""Render the command line reference from the same texts that `--help` shows."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator
from typing import Any

import typer

from dev.docs.markup import escape_text, format_code, format_table, join_blocks, make_anchor
from disttrain.cli.main import app

INTRODUCTION = """\
# Command line

`disttrain COMMAND --help` prints the same information. [The guide](../client.md) explains how to install the
command line, and lists its [exit codes](../client.md#exit-codes)."""
_OPTION = re.compile(r"(?<![\w`-])--[a-z][a-z-]*[a-z]")


def render_page() -> str:
    """Return the page. typer does not export the classes of its commands, so they are untyped here."""
    root: Any = typer.main.get_command(app)
    commands = {f"disttrain {name}": command for name, command in root.commands.items() if not command.hidden}
    overview = [
        (f"[`{name}`]({make_anchor(name)})", _format_text(_split_paragraphs(command.help)[0]))
        for name, command in commands.items()
    ]
    sections = [block for name, command in commands.items() for block in _render_command(name, command)]
    return join_blocks([INTRODUCTION, format_table(("Command", "Description"), overview), *sections])


def _render_command(name: str, command: Any) -> Iterator[str]:
    context = command.context_class(command, info_name=name)
    usage = f"{name} [OPTIONS]"
    rows = []
    for parameter in (parameter for parameter in command.params if not parameter.hidden):
        label, text = parameter.get_help_record(context)
        if parameter.param_type_name == "argument":  # typer adds the Python type to its label.
            label = parameter.metavar or parameter.name.upper()
            usage += f" {label}"
        rows.append((f"`{label}`", _format_text(text)))
    yield f"## {name}"
    yield format_code(usage, "text")
    yield from map(_format_paragraph, _split_paragraphs(command.help))
    yield format_table(("Argument", "Description"), rows)


def _split_paragraphs(help_text: str) -> list[str]:
    return inspect.cleandoc(help_text).partition("\f")[0].split("\n\n")


def _format_paragraph(paragraph: str) -> str:
    """Format examples, and paragraphs that the help does not wrap, as code."""
    if match := re.match(r"\x08\n(?:Examples?:\s*?\n)?|Examples?: ?\n?", paragraph):
        return format_code(textwrap.dedent(paragraph[match.end() :]), "sh")
    return _format_text(paragraph)


def _format_text(text: str) -> str:
    """Escape a help text, and format the options that it mentions as code."""
    parts = text.split("`")
    parts[::2] = [_OPTION.sub(r"`\g<0>`", part) for part in parts[::2]]
    return escape_text("`".join(parts))
