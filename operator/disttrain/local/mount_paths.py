"""Replaces the mount paths that a job mentions with directories of this machine.

A job is written for pods, where paths need no quotes. A local directory can have a space or a `$` in its name, and a
shell would then split the path and write elsewhere. No quoting is right in every place that a shell can carry a path
to, so such a job gets the path of a link to the directory instead.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from disttrain.sdk.errors import BadInput
from disttrain_contract import paths
from disttrain_contract.env import JOB_DIR

Manifest = dict[str, Any]

POD_JOB_DIR = Path(f"$({JOB_DIR})")
"""Stands for a job directory that differs between pods."""
_SHELL_SCRIPT = re.compile(rb"#!.*\b(ba|da|z)?sh\b")
_PLAIN_PATH = re.compile(r"[\w@%+./-]+")
_PYTHON_PROGRAM = re.compile(r"python[\d.]*|torchrun|accelerate|deepspeed")
_SHELL_JOB_DIR = re.compile(rf"(?<![\\$])\$(?:{JOB_DIR}\b|\{{{JOB_DIR}\}}|\({JOB_DIR}\))")
_ASSIGNMENT = re.compile(r"\b(\w+)=(\S*)")
_HINT = "choose an --output-dir whose absolute path has only letters, digits, '.', '_' and '-'"


def is_plain(path: Path) -> bool:
    """Return whether a path means the same in shell text, in a variable and in a list such as PATH."""
    return _PLAIN_PATH.fullmatch(str(path)) is not None


def choose_link(spec: Manifest, output_dir: Path, environment: Mapping[str, str]) -> Path | None:
    """Return the link that stands for the output directory in the text of a job, or None if it needs none.

    The link is the same in every run, because a run continues only with the same command.
    """
    command = spec.get("command") or ["python"]
    has_no_shell = _PYTHON_PROGRAM.fullmatch(Path(command[0]).name) and not {"--no-python", "--no_python"} & {*command}
    if is_plain(output_dir) or (has_no_shell and not {*"$'\"\\"} & {*str(output_dir)}):
        return None
    state = environment.get("XDG_STATE_HOME") or Path(environment.get("HOME", "/"), ".local", "state")
    return Path(state, "disttrain", "links", hashlib.sha256(os.fsencode(output_dir)).hexdigest()[:16])


def create_link(link: Path, output_dir: Path) -> None:
    """Create the link of `choose_link`. It outlives the run, because the job may have stored paths through it.

    Raises:
        BadInput: The link cannot be created, or its own path is not plain either.
    """
    with suppress(OSError):
        if link.is_absolute() and is_plain(link):
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(output_dir)
    if not is_plain(link) or os.path.realpath(link) != os.path.realpath(output_dir):
        raise BadInput(
            f"a shell would misread the path {output_dir}, and a link to it cannot be created in {link.parent}",
            hint=_HINT,
        )


def check_scripts(scripts: Mapping[str, str], output_dir: Path) -> None:
    """Raise `BadInput` if shell text that stays as it is would split the path in the job directory's variable."""
    for name, text in scripts.items():
        variables = {JOB_DIR}
        for line in text.splitlines():
            code = re.sub(r"(^|\s)#.*", "", line)
            for variable, value in _ASSIGNMENT.findall(code):
                if _find_reference(value, variables):
                    variables.add(variable)
            unquoted = re.sub(r"\"[^\"]*\"|'[^']*'|(^|;|\bexport|\blocal)\s*\w+=\S*", " ", code)
            if reference := _find_reference(unquoted, variables):
                raise BadInput(
                    f"{name} uses ${reference} without quotes, so a shell would misread the path {output_dir}",
                    hint=f"put it in double quotes, or {_HINT}",
                )


def _find_reference(text: str, variables: set[str]) -> str | None:
    return next((name for name in re.findall(r"\$[{(]?(\w+)", text) if name in variables), None)


def read_shell_scripts(spec: Manifest) -> dict[str, str]:
    """Return the text of each shell script on this machine that the command names."""
    words = [*(spec.get("command") or ()), *(spec.get("args") or ())]
    scripts = {}
    for name in {part for word in words for part in (word, *word.split()) if part.endswith(".sh")}:
        with suppress(OSError, ValueError):
            scripts[name] = Path(spec.get("workingDir", ""), name).read_bytes().decode(errors="replace")
    return scripts


class PathReplacer:
    """Replaces the mount paths in the parts of one job, and records what it has done.

    Args:
        moved: The local directory of each mount path.
        job_link: The link that replaces the variable of the job directory in shell text, if the job needs one.
        exists: Returns whether a path exists on this machine.

    Attributes:
        replaced: The paths of the checkpoint volume that were replaced.
        kept: The paths below /checkpoints that stay, because they exist on this machine.
    """

    def __init__(self, moved: Mapping[str, Path], job_link: Path | None, exists: Callable[[Path], bool]) -> None:
        self._moved = moved
        self._job_link = job_link
        self._exists = exists
        self.replaced: dict[str, Path] = {}
        self.kept: set[str] = set()

    def replace_in_spec(self, spec: Manifest) -> Manifest:
        """Return the spec with local paths in its command, its working directory and its variables."""
        replaced: Manifest = {}
        for name in ("command", "args"):
            if spec.get(name):
                replaced[name] = [self.replace(word) for word in spec[name]]
        if spec.get("workingDir"):
            replaced["workingDir"] = self.replace(spec["workingDir"])
        if spec.get("env"):
            replaced["env"] = [v | {"value": self.replace(v["value"])} if "value" in v else v for v in spec["env"]]
        return spec | replaced

    def replace_in_file(self, path: Path, content: bytes | None) -> bytes | None:
        """Replace the paths in a shell script, which is part of the command. Other files remain as they are."""
        if content is None or not (path.suffix == ".sh" or _SHELL_SCRIPT.match(content)):
            return content
        text = self.replace(content.decode(errors="surrogateescape"), pod_job_dir=f"${{{JOB_DIR}}}")
        return text.encode(errors="surrogateescape")

    def replace(self, text: str, pod_job_dir: str = str(POD_JOB_DIR)) -> str:
        """Replace each mount path where it is a complete absolute path or the beginning of one."""

        def substitute(match: re.Match[str]) -> str:
            mount = match[1]
            if Path(mount).is_relative_to(paths.CHECKPOINT_MOUNT):
                if existing := self._find_existing(text[match.start() :]):
                    self.kept.add(existing)
                    return mount
                self.replaced[mount] = self._moved[mount]
            if self._moved[mount] == POD_JOB_DIR:
                return pod_job_dir
            return str(self._moved[mount])

        result = text
        if self._moved:
            mounts = "|".join(re.escape(path) for path in sorted(self._moved, key=len, reverse=True))
            result = re.sub(rf"(?<![\w./~)}}*-])(?<![\w)}}]\")({mounts})(?![\w.-])", substitute, text)
        if self._job_link is not None:
            result = _SHELL_JOB_DIR.sub(str(self._job_link), result)
        return result

    def _find_existing(self, text: str) -> str | None:
        """Return the entry of this machine's own /checkpoints with which a text begins, if there is one."""
        folder = "/".join(text[:300].split("/")[:3])
        for candidate in (folder, re.split(r"[\s'\";&|<>(),:]", folder)[0]):
            with suppress(OSError, ValueError):
                if self._exists(Path(candidate)):
                    return candidate
        return None

    def list_notices(self) -> Iterable[str]:
        """Yield what has become of the paths of the checkpoint volume."""
        for mount, directory in self.replaced.items():
            yield f"{directory} replaces {mount} in the command and the environment"
        for path in sorted(self.kept):
            yield f"{path} exists on this machine, so it is not replaced with the output directory"
