"""Builds the simulated GPU, and returns the environment of a process that uses it."""

from __future__ import annotations

import fcntl
import hashlib
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
from importlib import metadata
from pathlib import Path

from dev.cluster.command import ClusterError
from dev.cluster.prerequisites import Prerequisite, ensure_packages
from support.harness.local_run import build_environment

SITE = Path(__file__).with_name("site")
MAX_DEVICES = 8


def build_simulator() -> Path:
    """Return the folder with the compiled device. It is cached by the source and the versions of torch and Python."""
    source = SITE / "simgpu/device.cpp"
    key = hashlib.sha256(f"{source.read_text()} {metadata.version('torch')} {sys.version}".encode()).hexdigest()
    cache = Path(tempfile.gettempdir()) / f"disttrain-simgpu-{os.getuid()}"
    cache.mkdir(mode=0o700, exist_ok=True)
    home = cache / key[:16]
    for name in ("dev", "bytecode"):
        (home / name).mkdir(parents=True, exist_ok=True)
    with (home / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for index in range(MAX_DEVICES):
            (home / f"dev/nvidia{index}").touch()
        if not (home / "device.so").exists():
            _compile_device(source, home / "partial.so")
            (home / "partial.so").replace(home / "device.so")
    return home


def _compile_device(source: Path, output: Path) -> None:
    compiler = os.environ.get("CXX", "g++")
    if compiler == "g++" and os.geteuid() == 0:
        ensure_packages([Prerequisite("g++", "g++")], os.environ)
    if not shutil.which(compiler):
        raise RuntimeError(
            f"the simulated GPU needs a C++20 compiler, but {compiler} is missing: run apt-get install g++, or set CXX"
        )
    torch = Path(importlib.util.find_spec("torch").origin).parent
    options = ["-std=c++20", "-O1", "-shared", "-fPIC", f"-I{torch}/include", f"-L{torch}/lib"]
    subprocess.run([compiler, *options, source, "-lc10", "-ltorch_cpu", "-o", output], check=True)


def build_simulator_environment(devices: int = 2) -> dict[str, str]:
    """Return the variables to add to `build_environment` for a process that sees this many simulated GPUs."""
    return {
        "SIMGPU_HOME": str(build_simulator()),
        "PYTHONPATH": f"{SITE}{os.pathsep}{build_environment()['PYTHONPATH']}",
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(devices))),
    }


if __name__ == "__main__":
    try:
        build_simulator()
    except (ClusterError, RuntimeError) as error:
        sys.exit(str(error))
