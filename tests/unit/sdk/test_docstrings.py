"""Tests that everything which users import from `disttrain` documents its parameters."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import pytest
from pydantic import BaseModel


def list_callables(package: str) -> Iterator[tuple[Any, Any]]:
    """Yield each public function, method and constructor, with the object whose docstring describes it."""
    module = import_module(package)
    for exported in (getattr(module, name) for name in module.__all__):
        if inspect.isfunction(exported):
            yield exported, exported
        elif inspect.isclass(exported) and not issubclass(exported, BaseModel):  # The CRD documents the models.
            for name in vars(exported):
                if name == "__init__":
                    yield exported.__init__, exported
                elif not name.startswith("_") and callable(method := getattr(exported, name)):
                    yield method, method


@pytest.mark.parametrize("package", ["disttrain_api", "disttrain.sdk", "disttrain.sdk.tune"])
def test_parameters_are_documented(package: str) -> None:
    missing = [
        f"{owner.__qualname__}({name})"
        for function, owner in list_callables(package)
        for name in inspect.signature(function).parameters
        if name != "self" and not re.search(rf"^ +{name}: |`{name}`", owner.__doc__ or "", re.M)
    ]
    assert missing == []
