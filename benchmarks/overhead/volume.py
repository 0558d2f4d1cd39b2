"""A folder with the write rate of a network volume, for all processes that load `slow_volume.c`."""

from __future__ import annotations

import struct
import subprocess
from pathlib import Path

MEGABYTES_PER_SECOND = 200
_METER = struct.Struct("ll")


def get_volume(folder: Path) -> Path:
    """Return the volume in a job's work directory. It is also the output directory of `LocalDisttrain`."""
    return folder / "job"


def limit_volume(folder: Path) -> dict[str, str]:
    """Return the environment variables with which processes share the rate of the volume in a work directory."""
    (folder / "meter").write_bytes(bytes(_METER.size))
    library = folder / "slow_volume.so"
    definitions = [
        f'-DVOLUME="{get_volume(folder).resolve()}/"',
        f'-DMETER="{folder / "meter"}"',
        f"-DMEGABYTES_PER_SECOND={MEGABYTES_PER_SECOND}",
    ]
    source = Path(__file__).with_name("slow_volume.c")
    subprocess.run(["gcc", "-shared", "-fPIC", "-O2", *definitions, "-o", library, source], check=True)
    return {"LD_PRELOAD": str(library)}


def read_written_bytes(folder: Path) -> int:
    """Return how much the volume in a work directory has taken so far."""
    written, _ = _METER.unpack((folder / "meter").read_bytes())
    return written


def count_stored_bytes(folder: Path) -> int:
    """Return the size of the files on the volume in a work directory. Hard links count once."""
    files = [path.stat() for path in get_volume(folder).rglob("*") if path.is_file()]
    return sum({file.st_ino: file.st_size for file in files}.values())
