"""Builds `spec.pip` from the requirements files and the packages of a run."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path

from disttrain.sdk.errors import BadInput
from disttrain.sdk.run.options import JobOptions, Manifest

_COMMENT = re.compile(r"(^|\s)#.*")
_NESTED_FILE = re.compile(r"(?:-r|--requirement[ =])\s*(?!\w+://)(\S.*)")
_PASSWORD = re.compile(r"://[^/\s:@]*:(?!\$\{)[^/\s@]+@")


def add_packages(job: Manifest, options: JobOptions, is_available: Callable[[str], bool]) -> Manifest:
    """Return the job with `spec.pip`, if the options name any packages.

    The first file that the workers can read is passed by name, so that the paths in it keep their meaning. The lines
    of the others are copied into the job.

    Args:
        job: The job.
        options: The requirements files, relative to the current directory, and the packages.
        is_available: Returns whether the workers have the file at a path relative to `options.directory`.

    Raises:
        BadInput: A file cannot be read, or a password would be copied into the job.
    """
    if not (options.pip or options.packages) or not isinstance(job.get("spec"), dict):
        return job
    pip: Manifest = {}
    lines: list[str] = []
    for file in map(Path, options.pip):
        content = list(_read_requirements(file))
        name = Path(os.path.relpath(file.resolve(), (options.directory or Path()).resolve())).as_posix()
        if not pip and is_available(name):
            pip["requirementsFile"] = name
        else:
            lines += content
    lines += options.packages
    if any(_PASSWORD.search(line) for line in lines):
        raise BadInput(
            "a requirement contains a password, which everyone who can read the job would see",
            hint="put the index's URL in a Secret as PIP_INDEX_URL or PIP_EXTRA_INDEX_URL, and pass --secret",
        )
    pip |= {"packages": lines} if lines else {}
    spec = {name: value for name, value in job["spec"].items() if name != "pip"}
    return job | {"spec": spec | ({"pip": pip} if pip else {})}


def _read_requirements(file: Path, parents: tuple[Path, ...] = ()) -> Iterator[str]:
    """Yield the lines of a requirements file without comments, and the lines of the files that it includes."""
    if file.resolve() in parents:
        raise BadInput(f"the requirements file {file} includes itself")
    try:
        data = file.read_bytes()
    except OSError as error:
        raise BadInput(f"cannot read the requirements file {file}: {error.strerror}") from error
    # `pip freeze > FILE` writes UTF-16 in PowerShell.
    text = data.decode("utf-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig", errors="replace")
    for line in re.sub(r"\\\r?\n", " ", text).splitlines():
        if nested := _NESTED_FILE.fullmatch(line := _COMMENT.sub("", line).strip()):
            yield from _read_requirements(file.parent / nested[1], (*parents, file.resolve()))
        elif line:
            yield " ".join(line.split())
