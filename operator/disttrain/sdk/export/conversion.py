"""Joins the shards of FSDP or DeepSpeed on this machine. This is the only part of an export that unpickles."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

from disttrain.sdk import errors
from disttrain.sdk.escape import escape_control_chars
from disttrain_contract.export import FSDP_SHARDS


@dataclass(frozen=True, slots=True)
class Conversion:
    """The folder with a checkpoint's shards, and the path in the export of the file that they become."""

    shards: Path
    path: str

    def check(self, checkpoint: str, *, allow_pickle: bool) -> None:
        """Raise BadInput if a library is missing, or PickleNotAllowed. `checkpoint` is the name for messages."""
        libraries = ["torch", "numpy"] + ([] if self.shards.name == FSDP_SHARDS else ["deepspeed"])
        if missing := [library for library in libraries if find_spec(library) is None]:
            raise errors.BadInput(
                f"joining the shards of checkpoint {checkpoint} needs {' and '.join(missing)} on this machine",
                hint=f"run `pip install {' '.join(missing)}` in the environment of disttrain, or use "
                "`pipx inject disttrain`, and pass --allow-pickle",
            )
        if not allow_pickle:
            raise errors.PickleNotAllowed(
                f"the shards of checkpoint {checkpoint} are pickles, and reading them can run code on this machine",
                hint="if you trust the job and everyone who can write to its storage, pass --allow-pickle "
                "(allow_pickle=True in the SDK)",
            )

    def run(self, target: Path) -> None:
        """Write the file in a child process, so that the caller imports no torch. Raises BadInput."""
        # -P keeps the working directory, which may hold the job's files, out of the module search path.
        command = [
            sys.executable,
            "-P",
            "-m",
            "disttrain_runtime.checkpoint.join_shards",
            str(self.shards),
            str(target),
        ]
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace")
        if result.returncode:
            cause = (
                result.stderr.strip().rpartition("\n")[2] if result.returncode > 0 else f"signal {-result.returncode}"
            )
            raise errors.BadInput(
                f"the shards in {self.shards.name} could not be joined: {escape_control_chars(cause)}",
                hint="check that this machine has enough memory and disk space, and the job's library versions",
            )
