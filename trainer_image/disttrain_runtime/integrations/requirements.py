"""Checks that a framework has the private names that its integration needs, in place of its version number.

A table maps the path of a method, starting from the trainer, to its parameters. None stands for an attribute. A release
that keeps these and changes their meaning is caught by the checks that follow every recovery.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from functools import cache, reduce
from typing import Any

from disttrain_runtime.recovery.tracking.graph import list_assigned_attributes

Requirements = Mapping[str, str | None]

_PACKAGES = ("transformers", "accelerate", "lightning", "pytorch_lightning")
_list_attributes = cache(list_assigned_attributes)


def find_mismatch(trainer: Any, requirements: Requirements) -> str:
    """Return the first requirement that the libraries' own classes do not meet, or an empty string."""
    for path, parameters in requirements.items():
        *parents, name = path.split(".")
        bases = type(reduce(getattr, parents, trainer)).__mro__
        owner = next(base for base in bases if base.__module__.partition(".")[0] in _PACKAGES)
        if name in _list_attributes(owner) if parameters is None else _has_signature(owner, name, parameters.split()):
            continue
        package = owner.__module__.partition(".")[0]
        problem = "has other parameters for" if hasattr(owner, name) else "has no"
        return f"{package} {sys.modules[package].__version__} {problem} {owner.__name__}.{name}"
    return ""


def _has_signature(owner: type, name: str, expected: list[str]) -> bool:
    """Return whether a method starts with the expected parameters, and any others are optional."""
    if not callable(method := getattr(owner, name, None)):
        return False
    signature = inspect.signature(method)
    try:
        signature.bind(owner, *expected)
    except TypeError:
        return False
    named = [item.name for item in signature.parameters.values() if item.kind is item.POSITIONAL_OR_KEYWORD]
    return all(a == b for a, b in zip(named[1:], expected, strict=False))  # A library's wrapper may take `*args`.
