"""A name that `disttrain_runtime` no longer has points to its replacement."""

from __future__ import annotations

import pytest


def test_training_context_names_its_replacement() -> None:
    with pytest.raises(ImportError, match=r"has been removed.*resumable\(\).*--resume-loops"):
        from disttrain_runtime import TrainingContext  # noqa: F401
