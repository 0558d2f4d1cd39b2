"""A name that `disttrain_runtime` no longer has points to its replacement."""

from __future__ import annotations

import pytest


@pytest.mark.parametrize("name", ["TrainingContext", "resumable"])
def test_error_names_the_replacement(name: str) -> None:
    with pytest.raises(ImportError, match=r"has been removed.*protect\(\).*--resume-loops"):
        exec(f"from disttrain_runtime import {name}")
