"""Keeps the instrumentation attached when a shell script overwrites PYTHONPATH, as in `export PYTHONPATH=$PWD`.

A directory at the front of PATH holds a short script for each interpreter and launcher. It puts our entries back into
PYTHONPATH and runs the program of the same name that PATH would otherwise have found.
"""

from __future__ import annotations

import re
import shlex
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path

from disttrain_contract.env import PACKAGES_PATH
from disttrain_runtime.instrumentation import SITE_DIRECTORY

_PROGRAMS = ("torchrun", "accelerate", "deepspeed", "python", "python3", f"python3.{sys.version_info.minor}")
_SCRIPT = """#!/bin/sh
for entry in {entries}; do
    case ":$PYTHONPATH:" in *":$entry:"*) ;; *) export PYTHONPATH="$entry${{PYTHONPATH:+:$PYTHONPATH}}" ;; esac
done
set -f
IFS=:
for directory in $PATH; do
    program="${{directory:-.}}/{name}"
    if [ -f "$program" ] && [ -x "$program" ] && ! [ "$program" -ef {shim} ]; then exec "$program" "$@"; fi
done
echo "{name}: command not found" >&2
exit 127
"""


def create_shims(directory: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Write the scripts for the programs that exist, and return the new PATH. Raises OSError if that fails."""
    if (path := environment.get("PATH")) is None:
        return {}
    runtime = str(Path(SITE_DIRECTORY).parents[2])
    present = environment.get("PYTHONPATH", "").split(":")
    entries = shlex.join([runtime, SITE_DIRECTORY] if runtime in present else [SITE_DIRECTORY])
    directory.mkdir()
    for name in {*_PROGRAMS, *_list_console_scripts(environment)}:
        if shutil.which(name, path=path):
            shim = directory / name
            shim.write_text(_SCRIPT.format(entries=entries, name=name, shim=shlex.quote(str(shim))))
            shim.chmod(0o755)
    return {"PATH": f"{directory}:{path}"}


def _list_console_scripts(environment: Mapping[str, str]) -> list[str]:
    """Return the programs of `spec.pip`, which cannot import their own packages without our entries."""
    sites = filter(None, environment.get(PACKAGES_PATH, "").split(":"))
    scripts = (script for site in sites for script in Path(site).parents[2].glob("bin/*"))
    return [script.name for script in scripts if re.fullmatch(r"[\w.+-]+", script.name)]
