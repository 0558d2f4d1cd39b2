"""Render the reference of the chart's values from their schema and their defaults."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from dev.docs.markup import escape_text, format_table, join_blocks

INTRODUCTION = """\
# Helm chart values

Set these values with `--set` or `--values` when you [install the chart](../admin/install.md). Helm rejects unknown
names and wrong types. The [chart's README](../../helm/disttrain/README.md) describes what it creates."""


def render_page(schema: dict[str, Any], values: dict[str, Any]) -> str:
    """Return the page, given the contents of values.schema.json and values.yaml."""
    return join_blocks(
        [INTRODUCTION, format_table(("Value", "Default", "Description"), _list_rows(schema, values, ""))]
    )


def _list_rows(schema: dict[str, Any], values: dict[str, Any], prefix: str) -> Iterator[tuple[str, str, str]]:
    for name, value in values.items():
        field = schema["properties"][name]
        if isinstance(value, dict) and value and "properties" in field:
            yield from _list_rows(field, value, f"{prefix}{name}.")
            continue
        choices = f" One of {', '.join(f'`{choice}`' for choice in field['enum'])}." if "enum" in field else ""
        yield f"`{prefix}{name}`", f"`{json.dumps(value)}`", escape_text(field["description"]) + choices
