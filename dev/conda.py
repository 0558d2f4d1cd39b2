"""Install locked conda-forge packages on a machine that has no conda.

The Dockerfile runs this file as a script, so it imports nothing else from the project:

    python dev/conda.py dev/locks/torch-cpu.json /opt/venv [FINAL_PREFIX]

Set CONDA_CHANNEL_ALIAS to download from a mirror.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import tempfile
from pathlib import Path
from typing import Any

import rattler
from rattler.exceptions import InstallerError

CHANNEL = "conda-forge"
# The oldest system that a lock has to support. Debian 12, the base of our images, is newer.
SYSTEM = {"__glibc": "2.28", "__linux": "4.18", "__unix": "0"}


def resolve_packages(specs: list[str], platform: str) -> list[dict[str, Any]]:
    """Resolve match specs to exact packages with checksums, in the format of a lock file's `packages` list."""
    system = [
        rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0"))
        for name, version in SYSTEM.items()
    ]
    records = asyncio.run(
        rattler.solve(
            [_make_channel()],
            specs,
            platforms=[rattler.Subdir(platform), rattler.Subdir("noarch")],
            virtual_packages=system,
        )
    )
    return [_to_entry(record) for record in sorted(records, key=lambda record: record.file_name)]


def install_packages(lock: Path, prefix: Path, final_prefix: Path | None = None) -> None:
    """Download the packages of a lock file, verify their SHA-256 checksums and install them into `prefix`.

    `final_prefix` is the path under which the environment will be used, if that is not `prefix`.

    Raises:
        rattler.exceptions.InstallerError: If a download fails or does not match its checksum.
    """
    channel = _make_channel()
    records = [_to_record(entry, channel) for entry in json.loads(lock.read_text())["packages"]]
    prefix.parent.mkdir(parents=True, exist_ok=True)
    # On the same file system the files are hard-linked from the cache instead of copied.
    with tempfile.TemporaryDirectory(prefix=".conda-cache-", dir=prefix.parent) as cache:
        asyncio.run(
            rattler.install(
                records, prefix, cache_dir=Path(cache), show_progress=False, alternative_target_prefix=final_prefix
            )
        )


def _make_channel() -> rattler.Channel:
    alias = os.environ.get("CONDA_CHANNEL_ALIAS")
    return rattler.Channel(CHANNEL, rattler.ChannelConfig(alias.rstrip("/") + "/") if alias else None)


def _to_entry(record: rattler.RepoDataRecord) -> dict[str, Any]:
    assert record.sha256 is not None, f"{record.file_name} has no checksum"
    entry = {"file": f"{record.subdir}/{record.file_name}", "sha256": record.sha256.hex()}
    return entry | ({"noarch": "python"} if record.noarch.python else {})


def _to_record(entry: dict[str, Any], channel: rattler.Channel) -> rattler.RepoDataRecord:
    subdir, file_name = entry["file"].split("/")
    name, version, build = file_name.removesuffix(".conda").removesuffix(".tar.bz2").rsplit("-", 2)
    package = rattler.PackageRecord(
        name,
        version,
        rattler.BuildString(build),
        0,
        subdir,
        noarch=entry.get("noarch"),
        sha256=bytes.fromhex(entry["sha256"]),
    )
    url = f"{channel.base_url.rstrip('/')}/{entry['file']}"
    return rattler.RepoDataRecord(package, file_name, url, channel.base_url)


if __name__ == "__main__":
    try:
        install_packages(*map(Path, sys.argv[1:]))
    except InstallerError as error:
        sys.exit(str(error))
