"""Writes a job's files as its pods would."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping
from pathlib import Path

from disttrain_runtime.checkpoint import manifest


def write_files(directory: Path, files: Mapping[str, bytes]) -> None:
    """Write files that are a minute old, so that a download does not wait for them to settle."""
    for name, data in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        os.utime(path, (path.stat().st_mtime - 60,) * 2)


def read_files(directory: Path) -> dict[str, bytes]:
    """Return the contents of all files below a directory, including hidden ones."""
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def write_checkpoint(
    job_dir: Path,
    step: int,
    files: Mapping[str, bytes],
    framework: str = "",
    parameters: tuple[manifest.ParameterShape, ...] = (),
) -> Path:
    """Write a committed checkpoint, with a manifest from the runtime's own encoder."""
    directory = job_dir / "checkpoints" / ("call-0001" if framework else "") / f"step-{step:08d}"
    described = manifest.Manifest(
        job=job_dir.name, job_uid="uid", step=step, incarnation=1, world_size=2, epoch=0, position=0,
        sampling=manifest.Sampling(seed=0, randomness="", samples=0, batch_size=0),
        fingerprint=manifest.Fingerprint(parameters=parameters, optimizer=""), framework=framework,
        files=tuple(manifest.FileEntry(n, len(data), hashlib.sha256(data).hexdigest()) for n, data in files.items()),
    )  # fmt: skip
    write_files(directory, {**files, "manifest.json": manifest.encode(described)[0]})
    return directory
