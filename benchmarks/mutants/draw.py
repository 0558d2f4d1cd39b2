"""Draws mutants of source files with the operators of Cosmic Ray."""

from __future__ import annotations

import ast
import random
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.operators.provider import OperatorProvider

_PROVIDER = OperatorProvider()
_OPERATORS = {name: _PROVIDER[name]() for name in _PROVIDER if not _PROVIDER[name].arguments()}
_UNCHANGED_NODES = ("name", "string", "newline", "trailer")
"""No operator applies to these, which are half of all nodes."""
Position = tuple[int, int]


@dataclass(frozen=True)
class Mutant:
    """One change of a file. `occurrence` counts the places at which its operator applies."""

    path: Path
    line: int
    operator: str
    occurrence: int

    @cache  # noqa: B019 - The mutants live as long as the process.
    def apply(self) -> str:
        """Return the changed text of the file."""
        return mutate_code(self.path.read_text(), _OPERATORS[self.operator], self.occurrence)

    def describe(self) -> str:
        """Return the file and the first changed line, before and after. Edits elsewhere do not change this text."""
        pairs = zip(self.path.read_text().splitlines(), self.apply().splitlines(), strict=False)
        before, after = next(pair for pair in pairs if pair[0] != pair[1])
        return f"{self.path.parent.name}/{self.path.name}: {before.strip()} => {after.strip()}"

    def is_in_function_body(self) -> bool:
        """Return whether the changed code runs only when a function is called, and not during the import."""
        functions = (node for node in ast.walk(ast.parse(self.path.read_text())) if isinstance(node, ast.FunctionDef))
        return any(node.body[0].lineno <= self.line <= node.end_lineno for node in functions)

    def list_statement_lines(self) -> range:
        """Return the lines of the innermost statement around the change."""
        statements = (node for node in ast.walk(ast.parse(self.path.read_text())) if isinstance(node, ast.stmt))
        spans = [range(node.lineno, node.end_lineno + 1) for node in statements]
        return min((span for span in spans if self.line in span), key=len, default=range(self.line, self.line + 1))


def draw_mutants(paths: Sequence[Path], count: int, seed: int) -> list[Mutant]:
    """Draw places, and then one mutant at each. Otherwise the eleven replacements of each `+` would dominate."""
    rng = random.Random(seed)
    places = [mutants for path in sorted(paths) for mutants in _group_by_place(path)]
    return [rng.choice(mutants) for mutants in rng.sample(places, count)]


def _group_by_place(path: Path) -> list[list[Mutant]]:
    source = path.read_text()
    annotations = list(_list_annotations(source))
    nodes = [node for node in ast_nodes(get_ast(source)) if node.type not in _UNCHANGED_NODES]
    places = defaultdict(list)
    for name, operator in _OPERATORS.items():
        for occurrence, (start, end) in enumerate(span for node in nodes for span in operator.mutation_positions(node)):
            if not any(first <= start < last for first, last in annotations):
                places[start, end].append(Mutant(path, start[0], name, occurrence))
    return list(places.values())


def _list_annotations(source: str) -> Iterator[tuple[Position, Position]]:
    """Yield the span of each type annotation. They are never evaluated, so no test could notice a change."""
    for node in ast.walk(ast.parse(source)):
        if hint := getattr(node, "annotation", None) or getattr(node, "returns", None):
            yield (hint.lineno, hint.col_offset), (hint.end_lineno, hint.end_col_offset)
