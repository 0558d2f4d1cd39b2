"""Selects the Python interpreter of a local run, and makes the runtime available in it.

As in a pod, the agent runs in the `python` on the PATH, because the ranks are forked from it. That is usually the
interpreter of the CLI too, but not if the CLI was installed with pipx or its virtual environment is not activated.
"""

from __future__ import annotations

import importlib.util
import json
import shutil
import subprocess
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from disttrain.sdk.errors import BadInput

_RUNTIME = ("disttrain_runtime", "disttrain_contract")
_MIN_PYTHON = (3, 10)
_PORTABLE = {
    **dict.fromkeys(("safetensors", "jsonargparse", "docstring_parser", "yaml", "dulwich", "urllib3"), _MIN_PYTHON),
    "websockets": (3, 11),
    "obstore": (3, 11),
}
"""Dependencies of the runtime, each with the oldest Python in which the copy of this process works."""
_COMPILED = ("xxhash",)
"""The packages that work only in the version for which they were installed."""
_MIN_WEBSOCKETS = 15
_PROBE = f"""
import importlib.metadata, importlib.util, json, sys
found = [name for name in sys.argv[1:] if importlib.util.find_spec(name)]
if "websockets" in found and int(importlib.metadata.version("websockets").split(".")[0]) < {_MIN_WEBSOCKETS}:
    found.remove("websockets")
print(json.dumps([sys.version_info[:2], found]))
"""
_PROBE_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class Interpreter:
    """The interpreter of the agents.

    Attributes:
        python: Its path.
        packages: The packages of this process that it lacks.
        notice: A message for the user if the choice may be a surprise.
    """

    python: Path
    packages: tuple[str, ...] = ()
    notice: str = ""


def select_interpreter(environment: Mapping[str, str]) -> Interpreter:
    """Return the `python` on the PATH, unless only the interpreter of this process has torch.

    Raises:
        BadInput: It lacks a package that this process cannot lend to its version of Python.
    """
    own = Path(sys.executable)
    found = shutil.which("python", path=environment.get("PATH"))
    if found is None:
        return Interpreter(own, notice=f"there is no python on the PATH, so the workers use {own}")
    # The interpreter of a virtual environment is a link to the interpreter of another one, so the directories are
    # compared.
    if Path(found).parent.samefile(own.parent):
        return Interpreter(own)
    version, installed = _probe(found, environment)
    if version < _MIN_PYTHON:
        return Interpreter(own, notice=f"{found} is not a working Python 3.10 or newer, so the workers use {own}")
    if "torch" not in installed and importlib.util.find_spec("torch") is not None:
        return Interpreter(own, notice=f"{found} has no torch, so the workers use {own}")
    usable = [name for name, oldest in _PORTABLE.items() if version >= oldest]
    usable += _COMPILED if version == sys.version_info[:2] else ()
    required = ["websockets", *(_COMPILED if "torch" in installed else ())]
    if missing := [name for name in required if name not in (*installed, *usable)]:
        raise BadInput(
            f"the workers run in {found}, which needs {' and '.join(missing)} to save and restore the training",
            hint=f"run `{found} -m pip install --upgrade {' '.join(missing)}`",
        )
    return Interpreter(Path(found).absolute(), (*_RUNTIME, *(name for name in usable if name not in installed)))


def link_packages(directory: Path, names: Iterable[str] = ()) -> None:
    """Create a directory for PYTHONPATH with links to the runtime and to these packages. Raises OSError."""
    directory.mkdir(parents=True)
    for name in {*_RUNTIME, *names}:
        spec = importlib.util.find_spec(name)
        if spec is not None and spec.origin is not None:
            (directory / name).symlink_to(Path(spec.origin).parent)


def _probe(python: str, environment: Mapping[str, str]) -> tuple[tuple[int, ...], list[str]]:
    """Return the version of an interpreter and which of the relevant packages it has, or nothing if it fails."""
    command = [python, "-c", _PROBE, "torch", *_PORTABLE, *_COMPILED]
    try:
        probe = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=_PROBE_SECONDS)
        version, installed = json.loads(probe.stdout.splitlines()[-1])
    except OSError, subprocess.TimeoutExpired, ValueError, IndexError:
        return (), []
    return tuple(version), installed
