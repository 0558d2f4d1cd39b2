"""The `unpack` command, which writes out the Helm chart and the example that the wheel contains."""

from __future__ import annotations

import os
import shlex
import shutil
from pathlib import Path
from typing import Annotated

import typer

from disttrain.cli import session
from disttrain.cli.exits import CliExitCode

Directory = Annotated[Path, typer.Argument(metavar="[DIRECTORY]", help="Where to create chart/ and example/.")]


def unpack(directory: Directory = Path()) -> int:
    """Write the operator's Helm chart and an example job to a directory.

    They have the version of this command. Existing files are never replaced.
    """
    from disttrain.sdk.errors import BadInput

    chart, example = directory / "chart", directory / "example"
    for path in (chart, example):
        if os.path.lexists(path):
            raise BadInput(f"{path} already exists", hint="name another directory, or remove it")
    source = _find_files()
    ignore = shutil.ignore_patterns("__pycache__")  # pip compiles every Python file of a wheel.
    try:
        for name, path in (("disttrain", chart), ("example", example)):
            shutil.copytree(source / name, path, ignore=ignore, copy_function=shutil.copyfile)
    except OSError as error:
        raise BadInput(f"cannot write to {directory}: {error}", hint="name another directory") from error
    # helm takes a relative path such as a/chart for the name of a repository if it is run elsewhere.
    print(
        f"Install the operator from its image:\n"
        f"  helm upgrade --install disttrain {shlex.quote(str(chart.absolute()))} -n disttrain-system "
        "--create-namespace --wait --set image.repository=REGISTRY/operator --set image.tag=TAG\n"
        "Run the example in any image that has PyTorch:\n"
        f"  cd {shlex.quote(str(example))} && {session.prog()} run -f job.yaml --image IMAGE"
    )
    return CliExitCode.SUCCEEDED


def _find_files() -> Path:
    """Return the wheel's copy of the repository's helm directory, or in an editable installation that directory."""
    root = Path(__file__).parents[2]
    if (root / "disttrain_files").is_dir():
        return root / "disttrain_files"
    return root.parent / "helm"
