"""Finds the variables that a function may still read, at each of its lines. Pure.

```python
for batch in loader:
    loss = compute_loss(model, batch)  # `loss` and `batch` are assigned before they are read, so they are not live.
    total += loss.item()  # `total` is live between two iterations.
print(total)
```

Most variables of a training step, such as its activations, are assigned before they are read again, and are no state.
This is the backward analysis of Aho et al., "Compilers", section 9.2.5, on statements instead of basic blocks.
"""

from __future__ import annotations

import ast
from collections.abc import Sequence
from dataclasses import dataclass, replace

Names = frozenset[str]
_Function = ast.FunctionDef | ast.AsyncFunctionDef
_NESTED_SCOPES = _Function | ast.Lambda | ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp


@dataclass(frozen=True, slots=True)
class _Exits:
    """The variables that are live where `break`, `continue` and an exception lead."""

    on_break: Names = frozenset()
    on_continue: Names = frozenset()
    on_error: Names = frozenset()


def find_live_variables(tree: ast.Module) -> dict[int, Names]:
    """Return for each line the variables that may be read from then on. A loop's header runs in each iteration."""
    return _analyze(tree).lines


def find_overwritten_variables(tree: ast.Module) -> dict[int, Names]:
    """Return for the header of each loop the live variables that only the code after the loop may read.

    Each further iteration assigns to them first, as to the last batch that a script shows after an epoch.
    """
    return _analyze(tree).overwritten


def _analyze(tree: ast.Module) -> _Analysis:
    analysis = _Analysis()
    for scope in ast.walk(tree):  # An inner function comes later, and replaces the lines of its definition.
        if isinstance(scope, ast.Module | _Function):
            shared = (n.names for n in ast.walk(scope) if isinstance(n, ast.Global | ast.Nonlocal))
            kept = frozenset(name for names in shared for name in names)
            analysis.visit_block(scope.body, kept, _Exits(on_error=kept))
    return analysis


def _list_reads(*nodes: ast.AST | None) -> Names:
    names: set[str] = set()
    for node in filter(None, nodes):
        if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Store):
            names.add(node.id)
        elif isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
            names.add(node.target.id)
        inner = _list_reads(*ast.iter_child_nodes(node))
        names |= inner - _list_own_variables(node) if isinstance(node, _NESTED_SCOPES) else inner
    return frozenset(names)


def _list_own_variables(scope: ast.AST) -> Names:
    if not isinstance(scope, _Function | ast.Lambda):  # The first iterable of a comprehension is read outside it.
        loops = vars(scope)["generators"]
        return _list_targets(*(loop.target for loop in loops)) - _list_reads(loops[0].iter)
    nodes = list(ast.walk(scope))
    own = {n.id for n in nodes if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Store)}
    own |= {node.arg for node in nodes if isinstance(node, ast.arg)}
    shared = {name for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}
    return frozenset(own - shared) - _list_reads(scope.args)


def _list_targets(*targets: ast.AST | None) -> Names:
    nodes = (node for target in filter(None, targets) for node in ast.walk(target))
    return frozenset(node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))


class _Analysis:
    def __init__(self) -> None:
        self.lines: dict[int, Names] = {}
        self.overwritten: dict[int, Names] = {}

    def visit_block(self, block: Sequence[ast.stmt], after: Names, exits: _Exits) -> Names:
        """Return the variables that are live before a block, given the variables that are live after it."""
        for statement in reversed(block):
            after = self._visit(statement, after, exits) | exits.on_error
        return after

    def _mark(self, statement: ast.stmt, live: Names, body: Sequence[ast.stmt] = ()) -> Names:
        last = max(statement.lineno, body[0].lineno - 1) if body else statement.end_lineno or statement.lineno
        self.lines.update(dict.fromkeys(range(statement.lineno, last + 1), live))
        return live

    def _visit(self, node: ast.stmt, after: Names, exits: _Exits) -> Names:
        if isinstance(node, ast.For | ast.AsyncFor | ast.While):
            return self._visit_loop(node, after, exits)
        if isinstance(node, ast.If):
            branches = self.visit_block(node.body, after, exits) | self.visit_block(node.orelse, after, exits)
            return self._mark(node, branches | _list_reads(node.test), node.body)
        if isinstance(node, ast.With | ast.AsyncWith):
            body = self.visit_block(node.body, after, exits) - _list_targets(*(i.optional_vars for i in node.items))
            return self._mark(node, body | _list_reads(*node.items), node.body)
        if hasattr(node, "handlers"):
            return self._visit_try(node, after, exits)
        if isinstance(node, ast.Match):
            cases = [self.visit_block(case.body, after, exits) for case in node.cases]
            return self._mark(node, after.union(*cases) | _list_reads(node), node.cases[0].body)
        if isinstance(node, ast.Break | ast.Continue):
            return exits.on_break if isinstance(node, ast.Break) else exits.on_continue
        if isinstance(node, ast.Return | ast.Raise):
            return self._mark(node, _list_reads(node) | exits.on_error)
        return self._mark(node, (after - self._list_assigned(node)) | _list_reads(node) | exits.on_error)

    @staticmethod
    def _list_assigned(node: ast.stmt) -> Names:
        if isinstance(node, _Function | ast.ClassDef):
            return frozenset([node.name])
        if isinstance(node, ast.Import | ast.ImportFrom):
            return frozenset((alias.asname or alias.name).partition(".")[0] for alias in node.names)
        if isinstance(node, ast.AnnAssign) and node.value is not None:
            return _list_targets(node.target)
        return _list_targets(*node.targets) if isinstance(node, ast.Assign) else frozenset()

    def _visit_loop(self, node: ast.For | ast.AsyncFor | ast.While, after: Names, exits: _Exits) -> Names:
        header, target = (node.test, None) if isinstance(node, ast.While) else (node.iter, node.target)
        is_endless = isinstance(header, ast.Constant) and target is None and bool(header.value)
        at_header = _list_reads(header, target) | (
            frozenset() if is_endless else self.visit_block(node.orelse, after, exits)
        )
        while True:
            body = self.visit_block(node.body, at_header, replace(exits, on_break=after, on_continue=at_header))
            if (new := at_header | (body - _list_targets(target))) == at_header:
                unread = at_header - _list_reads(header, target) - (body - _list_targets(target))
                self.overwritten.update(dict.fromkeys(range(node.lineno, node.body[0].lineno), unread))
                return self._mark(node, at_header, node.body)
            at_header = new

    def _visit_try(self, node: ast.stmt, after: Names, exits: _Exits) -> Names:
        parts = vars(node)
        final = self.visit_block(parts["finalbody"], frozenset(), exits)
        after = self.visit_block(parts["finalbody"], after, exits)
        inner = replace(exits, on_error=exits.on_error | final)
        handlers = [self.visit_block(h.body, after, inner) - {h.name} | _list_reads(h.type) for h in parts["handlers"]]
        guarded = replace(inner, on_error=inner.on_error.union(*handlers))
        return self.visit_block(parts["body"], self.visit_block(parts["orelse"], after, inner), guarded)
