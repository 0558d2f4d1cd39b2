"""Install libraries that only some tests need, in folders that go on PYTHONPATH ahead of the virtual environment.

    PYTHONPATH=$(python -m dev.overlays libraries) python train.py

An overlay holds only the packages that `uv.lock` lacks or has in another version, so it never holds a second torch.
`make lock` pins them in `dev/locks/overlay-NAME.txt`.
"""

from __future__ import annotations

import argparse
import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from dev.cluster.paths import LOCKS, REPOSITORY, Paths

OVERLAYS = {
    "libraries": (
        "trl==1.20.*",
        "sentence-transformers==6.3.*",
        "datasets",
        "litdata",
        "timm",
        "torch-ema",
        "webdataset",
    ),
    "trackers": ("mlflow-skinny", "tensorboard", "wandb"),
    "deepspeed": ("deepspeed",),
    "transformers-4.57": ("transformers==4.57.*",),
    "transformers-5.25": ("transformers==5.25.*",),
    "transformers-5.26": ("transformers==5.26.*",),
}
_UV = str(Path(sys.executable).with_name("uv"))


def ensure_overlay(name: str) -> Path:
    """Return the folder of an overlay, installing it in the cache if necessary. Safe to call from several processes."""
    lock = _get_lock_path(name)
    version = hashlib.sha256(lock.read_bytes()).hexdigest()[:12]
    # The fork server takes a package outside of site-packages for the user's own code, and does not preload it.
    parent = Paths.from_env(os.environ).root / "overlays" / "site-packages"
    folder = parent / f"{name}-{sys.implementation.cache_tag}-{version}"
    parent.mkdir(parents=True, exist_ok=True)
    with (parent / f"{name}.lock").open("w") as guard:
        fcntl.flock(guard, fcntl.LOCK_EX)
        if not folder.exists():
            partial = parent / f"{name}.partial"
            shutil.rmtree(partial, ignore_errors=True)
            command = [_UV, "pip", "install", "--quiet", "--python", sys.executable, "--target", str(partial),
                       "--no-deps", "--require-hashes", "--compile-bytecode", "--requirements", str(lock)]  # fmt: skip
            subprocess.run(command, cwd=parent, check=True)
            partial.rename(folder)
    return folder


def update_overlay_lock(name: str) -> None:
    """Resolve an overlay, keeping the versions in `uv.lock` where possible, and pin the packages that differ."""
    export = [_UV, "export", "--quiet", "--frozen", "--no-emit-project", "--no-hashes", "--all-extras"]
    locked = _find_pins(subprocess.check_output(export, cwd=REPOSITORY, text=True))
    lock = _get_lock_path(name)
    previous = _find_pins(lock.read_text()) if lock.exists() else []
    with tempfile.TemporaryDirectory() as folder:
        # uv prefers the versions that the output file already has.
        output = Path(folder, "output.txt")
        output.write_text("\n".join([*locked, *previous]))
        Path(folder, "torch.txt").write_text("\n".join(pin for pin in locked if pin.startswith("torch==")))
        command = [_UV, "pip", "compile", "--quiet", "-", "--python", sys.executable, "--constraints", "torch.txt",
                   "--generate-hashes", "--no-header", "--no-annotate", "-o", output.name]  # fmt: skip
        subprocess.run(command, input="\n".join(OVERLAYS[name]), text=True, cwd=folder, check=True)
        entries = re.split(r"^(?=\S)", output.read_text(), flags=re.MULTILINE)
    lock.write_text("".join(entry for entry in entries if entry and entry.split()[0] not in locked))


def _find_pins(requirements: str) -> list[str]:
    return re.findall(r"^\S+==\S+", requirements, flags=re.MULTILINE)


def _get_lock_path(name: str) -> Path:
    return LOCKS / f"overlay-{name}.txt"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Install an overlay and print its folder.")
    parser.add_argument("name", choices=OVERLAYS)
    print(ensure_overlay(parser.parse_args().name))
