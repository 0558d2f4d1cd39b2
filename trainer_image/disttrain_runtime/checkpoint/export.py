"""The whole model of one checkpoint as a file for others, whoever had which part of it:
`python -P -m disttrain_runtime.checkpoint.export STEP_FOLDER [model.safetensors]` (-P: nothing is imported from where you stand)."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from disttrain_contract.exits import ExitCode
from disttrain_contract.paths import MANIFEST
from disttrain_runtime.checkpoint.manifest import MAX_BYTES, RejectedError, decode
from disttrain_runtime.checkpoint.restore import assemble, read_entry
from disttrain_runtime.checkpoint.tensor_file import save
from disttrain_runtime.checkpoint.volume import CheckpointReader


def export(checkpoint: Path, target: Path) -> None:
    """Every byte is checked before it is used. Raises RejectedError, ValueError or OSError."""
    with CheckpointReader(checkpoint) as folder:
        manifest, _ = decode(folder.read(MANIFEST, at_most=MAX_BYTES))
        state = assemble((entry.name, read_entry(folder, entry)) for entry in manifest.files)
    save(state["model"], target)


def main(arguments: Sequence[str]) -> int:
    """The exit code."""
    parser = argparse.ArgumentParser(prog="python -m disttrain_runtime.checkpoint.export", description=__doc__)
    parser.add_argument("checkpoint", type=Path, help="a folder such as /checkpoints/JOB/checkpoints/step-00000600")
    parser.add_argument("target", type=Path, nargs="?", default=Path("model.safetensors"))
    given = parser.parse_args(arguments)
    try:
        export(given.checkpoint, given.target)
    except (RejectedError, ValueError, KeyError, OSError) as error:
        sys.stderr.write(f"{given.checkpoint}: {error}\n")
        return ExitCode.USER_ERROR
    sys.stdout.write(f"{given.target}\n")
    return ExitCode.DONE


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
