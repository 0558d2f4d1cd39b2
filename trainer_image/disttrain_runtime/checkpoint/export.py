"""Export the full model of a checkpoint, sharded or not, as a single safetensors file.

Usage: python -P -m disttrain_runtime.checkpoint.export STEP_DIRECTORY [model.safetensors]

The -P flag keeps Python from importing modules from the working directory.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from disttrain_contract.exits import ExitCode
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.checkpoint.restore import assemble, read_entry
from disttrain_runtime.checkpoint.tensor_file import save
from disttrain_runtime.checkpoint.volume import CheckpointReader


def export(checkpoint: Path, target: Path) -> None:
    """Verify the checkpoint in a step directory and write its model to `target`.

    Raises:
        RejectedError: A file does not match the manifest.
        ValueError: The files are inconsistent with each other.
        OSError: The target cannot be written.
    """
    with CheckpointReader(checkpoint) as reader:
        manifest, _ = reader.read_manifest()
        state = assemble((entry.name, read_entry(reader, entry)) for entry in manifest.files)
    save(state["model"], target)


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m disttrain_runtime.checkpoint.export", description=__doc__)
    parser.add_argument("checkpoint", type=Path, help="a directory such as /checkpoints/JOB/checkpoints/step-00000600")
    parser.add_argument("target", type=Path, nargs="?", default=Path("model.safetensors"))
    options = parser.parse_args(arguments)
    try:
        export(options.checkpoint, options.target)
    except (RejectedError, ValueError, KeyError, OSError) as error:
        sys.stderr.write(f"{options.checkpoint}: {error}\n")
        return ExitCode.USER_ERROR
    sys.stdout.write(f"{options.target}\n")
    return ExitCode.DONE


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
