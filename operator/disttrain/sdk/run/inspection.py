"""Answers what the name of a file cannot tell an upload: whether git tracks it, and whether it holds credentials."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from disttrain_contract.credentials import find_credential_in_file, find_token

MAX_SEARCHED_BYTES = 64 * 1024
"""Larger files are data, in which a match is more likely a sample than a credential of the user."""
MAX_SEARCHED_CODE_BYTES = 1024 * 1024
_CODE_SUFFIXES = (".py", ".ipynb")
_BINARY_SUFFIXES = (".jpg", ".jpeg", ".png", ".webp", ".wav", ".flac", ".mp3", ".npy", ".npz", ".pt", ".gz")
"""A data set can have many thousands of these, which would take long to search."""
_KUBECONFIG = re.compile(r"(?=.*^kind: *Config\s*$).*^ +(client-key-data|token): *\S{20}", re.DOTALL | re.MULTILINE)


def has_credentials(path: Path) -> bool:
    """Return whether the content of a file has a common form of credentials. Raises OSError."""
    is_code = path.suffix in _CODE_SUFFIXES
    limit = MAX_SEARCHED_BYTES
    if is_code:
        limit = MAX_SEARCHED_CODE_BYTES
    # os.path does not raise for a link whose target is unreadable or a loop.
    if path.suffix.lower() in _BINARY_SUFFIXES or not os.path.isfile(path) or path.stat().st_size > limit:  # noqa: PTH113
        return False
    # Credentials consist of ASCII characters, which are the same in all encodings but for null bytes between them.
    text = path.read_bytes().replace(b"\0", b"").decode("ascii", errors="replace")
    if is_code:  # The job cannot run without its code, so only the form of a known issuer counts.
        return find_token(text) is not None
    return bool(find_credential_in_file(text) or ("kind:" in text and _KUBECONFIG.match(text)))


class TrackedFiles:
    """The files that git tracks in the repositories of an upload, and the directories that contain them.

    Attributes:
        problems: A notice for each repository whose files git could not list.
    """

    def __init__(self) -> None:
        self._paths: set[Path] = set()
        self.problems: list[str] = []

    def add_repository(self, directory: Path) -> None:
        """Add the tracked files of a directory, if it is the root of a repository or of a submodule."""
        if not os.path.lexists(directory / ".git"):
            return
        try:
            # In a hook, these variables would select another repository than this one.
            environment = {
                k: v for k, v in os.environ.items() if k not in ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE")
            }
            command = ["git", "-c", "core.fsmonitor=", "ls-files", "-z"]
            listed = subprocess.run(command, cwd=directory, env=environment, capture_output=True, check=True).stdout
        except OSError:
            self._add_problem(directory, "git is not installed")
        except subprocess.CalledProcessError as error:
            self._add_problem(directory, error.stderr.decode(errors="replace").partition("\n")[0])
        else:
            for name in filter(None, os.fsdecode(listed).split("\0")):
                path = directory / name
                while path != directory and path not in self._paths:
                    self._paths.add(path)
                    path = path.parent

    def contains(self, path: Path) -> bool:
        """Return whether git tracks this file, or a file in this directory."""
        return path in self._paths

    def _add_problem(self, directory: Path, cause: str) -> None:
        self.problems.append(
            f"not uploading the tracked files of {directory} that .gitignore matches, because they cannot be listed "
            f"({cause})"
        )
