"""Preloads the installed packages that a task's entrypoint imports, with the same safeguards as for a script.

The fork server calls `preload` once, and each forked rank calls `prepare_rank` before it runs the worker module. The
entrypoint's own module is only read. Each rank imports it and builds the task.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from disttrain_contract import env
from disttrain_runtime.agent.forkserver.import_scan import scan_program
from disttrain_runtime.agent.forkserver.preload import (
    Preloaded,
    UnsafeImportError,
    adopt_in_rank,
    restart_rank,
    restart_server,
    run_steps,
    watch_imports,
)
from disttrain_runtime.agent.launching.python_command import PythonCommand
from disttrain_runtime.rank.features import guard
from disttrain_runtime.system.patching import Feature

_preloaded: Preloaded | None = None


def preload(environment: Mapping[str, str]) -> None:
    """Import the entrypoint's packages. As in a rank, the worker module and torch must have been imported before.

    Args:
        environment: The variables with which the server has started, before any import has changed them.
    """
    global _preloaded
    entrypoint = env.run_from_json(environment.get(env.RUN, "{}")).entrypoint or ""
    steps = []
    with guard(Feature.PRELOADING, "of the task's imports"):
        steps = scan_program(PythonCommand(file=None, module=entrypoint.partition(":")[0], arguments=()), sys.path)
    if not steps:
        return
    # The packages may read what torch has set. A rank without those variables would take that for a conflict.
    earlier_writes = {name: value for name, value in os.environ.items() if environment.get(name) != value}
    working_directory, sys.path[0] = sys.path[0], os.devnull  # It may hold the user's modules.
    try:
        _preloaded = run_steps(steps, required=())
    except UnsafeImportError as error:
        restart_server(environment, error)
    _preloaded.writes = earlier_writes | _preloaded.writes
    sys.path[:] = [working_directory if entry == os.devnull else entry for entry in sys.path]


def prepare_rank(argv: Sequence[str]) -> None:
    """Make the packages behave as if this rank imported them. Where one cannot, the rank executes `argv` instead."""
    if _preloaded is not None:
        restart = partial(restart_rank, argv, dict(os.environ), Path.cwd())
        adopt_in_rank(_preloaded)
        watch_imports(_preloaded, restart)
