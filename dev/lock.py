"""Update the lock files (`make lock`): `uv.lock`, and those of the bundle, overlays and conda-forge in `dev/locks/`.

The locks hold file names and checksums but no download addresses, so they work with any mirror.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

from dev import conda, overlays
from dev.cluster.paths import LOCKS, REPOSITORY

_UV = str(Path(sys.executable).with_name("uv"))


def remove_addresses(uv_lock: str) -> str:
    """Replace the index and download addresses in the text of a `uv.lock` with plain names."""
    text = re.sub(r'registry = "[^"]+"', 'registry = "pypi"', uv_lock)
    text = re.sub(r'\{ url = "[^"]*/([^"/]+)"', r'{ path = "\1"', text)
    return re.sub(r', (size = \d+|upload-time = "[^"]+")', "", text)


def update_uv_lock(options: list[str]) -> None:
    """Run `uv lock` with the given options, such as `--upgrade-package torch`."""
    subprocess.run([_UV, "lock", *options], cwd=REPOSITORY, check=True)
    lock = REPOSITORY / "uv.lock"
    lock.write_text(remove_addresses(lock.read_text()))


def update_bundle_locks(options: list[str]) -> None:
    """Lock the bundle's packages for the oldest Python of a user's image, which `uv.lock` does not cover."""
    for group in ("bundle", "bundle-remote", "bundle-git", "bundle-hub", "bundle-pip"):
        command = [_UV, "pip", "compile", "--quiet", "--group", group, "--python-version", "3.10", "--generate-hashes",
                   "--no-header", "--no-annotate", "--no-config", "-o", f"dev/locks/{group}.txt", *options]  # fmt: skip
        subprocess.run(command, cwd=REPOSITORY, check=True)


def update_conda_lock(lock: Path) -> None:
    """Resolve the file's `specs` again for its `platform`, by default x86-64, and replace its `packages`."""
    content = json.loads(lock.read_text())
    content["packages"] = conda.resolve_packages(content["specs"], content.get("platform", "linux-64"))
    lock.write_text(json.dumps(content, indent=1) + "\n")


if __name__ == "__main__":
    update_uv_lock(sys.argv[1:])
    update_bundle_locks(sys.argv[1:])
    for name in overlays.OVERLAYS:
        overlays.update_overlay_lock(name)
    for path in sorted(LOCKS.glob("*.json")):
        update_conda_lock(path)
