"""Builds `spec.pip` from the requirements files and the packages of a run."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path

from disttrain.sdk.errors import BadInput
from disttrain.sdk.run.options import JobOptions, Manifest
from disttrain.sdk.user_files import read_requirements
from disttrain_contract.credentials import find_token, has_url_password

MAX_FILES = 100
"""The limit on the files that one requirements file includes, directly or through others."""
_NESTED_FILE = re.compile(r"(?:-r|--requirement[ =])\s*(?!\w+://)(\S.*)")
_NAME = re.compile(r"\w[\w.-]*+(?=$|[\s\[(<>=!~@;])")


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
        content = list(_list_requirements(file, (), set()))
        name = Path(os.path.relpath(os.path.realpath(file), (options.directory or Path()).resolve())).as_posix()
        if not pip and is_available(name):
            pip["requirementsFile"] = name
        else:
            lines += content
    lines += options.packages
    if any(has_url_password(line) or find_token(line) for line in lines):
        raise BadInput(
            "a requirement contains a password or a token, which everyone who can read the job would see",
            hint="put the index's URL in a Secret as PIP_INDEX_URL or PIP_EXTRA_INDEX_URL, and pass --secret",
        )
    pip |= {"packages": lines} if lines else {}
    spec = {name: value for name, value in job["spec"].items() if name != "pip"}
    return job | {"spec": spec | ({"pip": pip} if pip else {})}


def extend_packages(job: Manifest, options: JobOptions, is_available: Callable[[str], bool]) -> Manifest:
    """Like `add_packages`, but keep the job's requirements, except those of the packages that the options name."""
    if not (options.pip or options.packages):
        return job
    old, new = job["spec"].get("pip") or {}, add_packages(job, options, is_available)["spec"].get("pip") or {}
    names = {_find_name(line) for line in new.get("packages", ())}
    lines = [*(line for line in old.get("packages", ()) if _find_name(line) not in names), *new.get("packages", ())]
    pip = old | new | ({"packages": lines} if lines else {})
    return job | {"spec": job["spec"] | {"pip": pip}} if pip else job


def _find_name(line: str) -> str:
    """Return the normalized name of the package that a line requires, or the whole line if it names none."""
    return re.sub(r"[-_.]+", "-", match[0]).lower() if (match := _NAME.match(line)) else line


def _list_requirements(file: Path, parents: tuple[str, ...], seen: set[str]) -> Iterator[str]:
    """Yield the lines of a requirements file, and the lines of each file that it includes, once."""
    lines = read_requirements(file)
    real = os.path.realpath(file)
    if real in parents:
        raise BadInput(f"the requirements file {file} includes itself")
    if real in seen:
        return
    seen.add(real)
    if len(seen) > MAX_FILES:
        raise BadInput(f"{parents[0]} includes more than {MAX_FILES} files", hint="combine them into fewer files")
    for line in lines:
        if nested := _NESTED_FILE.fullmatch(line):
            yield from _list_requirements(file.parent / nested[1].strip("\"'"), (*parents, real), seen)
        else:
            yield " ".join(line.split())
