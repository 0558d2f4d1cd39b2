"""Reads and assigns to expressions such as `self.sources[0].batches`.

```python
def fit(self):
    self.sources[0].batches = iter(loader)
    for step in range(1000):
        train_step(next(self.sources[0].batches))  # The position names this iterator by its expression.
```

They may come from a checkpoint, so they are not given to `eval`.
"""

from __future__ import annotations

import ast
from collections.abc import Mapping
from typing import Any


def evaluate(text: str, variables: Mapping[str, Any]) -> Any:
    """Return the value of a name with attributes and items. Any error of the objects is passed on."""
    return _evaluate(ast.parse(text, mode="eval").body, variables)


def assign(text: str, variables: Mapping[str, Any], value: object) -> None:
    """Assign to an attribute or an item."""
    node = ast.parse(text, mode="eval").body
    if isinstance(node, ast.Attribute):
        setattr(_evaluate(node.value, variables), node.attr, value)
    elif isinstance(node, ast.Subscript):
        _evaluate(node.value, variables)[_evaluate(node.slice, variables)] = value


def _evaluate(node: ast.expr, variables: Mapping[str, Any]) -> Any:
    if isinstance(node, ast.Attribute):
        return getattr(_evaluate(node.value, variables), node.attr)
    if isinstance(node, ast.Subscript):
        return _evaluate(node.value, variables)[_evaluate(node.slice, variables)]
    return variables[node.id] if isinstance(node, ast.Name) else ast.literal_eval(node)
