"""Computes a digest of an image's build inputs, so that an unchanged image is not built again."""

from __future__ import annotations

import hashlib
import stat
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from dev.cluster.images.dockerfile import inputs

DOCKERFILE = "Dockerfile"
# Names that .dockerignore excludes inside the copied directories.
IGNORED = frozenset({"__pycache__"})


def digest(repository: Path, target: str, arguments: Mapping[str, str]) -> str:
    """Return a digest of the Dockerfile, the build arguments and every file that the target copies."""
    dockerfile = (repository / DOCKERFILE).read_bytes()
    hasher = hashlib.sha256(dockerfile)
    for name, value in sorted(arguments.items()):
        hasher.update(f"{name}={value}\0".encode())
    for path in files(repository, inputs(dockerfile.decode(), target, arguments)):
        executable = bool(path.stat().st_mode & stat.S_IXUSR)
        hasher.update(f"{path.relative_to(repository)}\0{executable}\0".encode())
        hasher.update(hashlib.sha256(path.read_bytes()).digest())
    return hasher.hexdigest()


def files(repository: Path, sources: Iterable[str]) -> Iterator[Path]:
    """Yield the files at or below the sources in a stable order. Raises FileNotFoundError for a missing source."""
    for source in sources:
        start = repository / source
        if start.is_file():
            yield start
            continue
        if not start.is_dir():
            raise FileNotFoundError(f"the Dockerfile copies {source}, which does not exist")
        yield from (
            path
            for path in sorted(start.rglob("*"))
            if path.is_file() and path.suffix != ".pyc" and not IGNORED.intersection(path.parts)
        )
