"""Switches on the search for a program's training loops, if `spec.recovery.resumeLoops` asks for it."""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from types import CodeType

from disttrain_runtime.rank.features import is_enabled
from disttrain_runtime.system.patching import Feature

SEARCH_VARIABLE = "DISTTRAIN_RESUME_LOOPS"
"""The same as `disttrain_contract.env.RESUME_LOOPS`, which takes too long to import for every Python process."""
LOADING_MODULE = "disttrain_runtime.integrations.loops.source.loading"

compile_script: Callable[[bytes, str], CodeType | None] = lambda _source, _path: None  # noqa: E731 - it is replaced
"""Returns the rewritten code of a script, given its source and its path, or None if the script needs no change."""


def is_searching() -> bool:
    """Return whether the job asks for its training loops to be found."""
    return os.environ.get(SEARCH_VARIABLE) == "1" and is_enabled(Feature.LOOPS)


def install(*, takes_over_script: bool = False) -> None:
    """Rewrite the modules that are imported or run from now on, and optionally the interpreter's own script."""
    loading = importlib.import_module(LOADING_MODULE)
    loading.install()
    if takes_over_script:
        loading.take_over_script()
