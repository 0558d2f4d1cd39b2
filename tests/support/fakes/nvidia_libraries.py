"""Compiles substitutes for the libraries of NVIDIA's driver, which the real torch and nvidia-ml-py then load."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path


def compile_library(source: str, output: Path) -> dict[str, str]:
    """Compile C++ into a shared library, and return the variable with which a process finds it."""
    compiler = [os.environ.get("CXX", "g++"), "-shared", "-fPIC", "-xc++", "-", "-o", output]
    subprocess.run(compiler, input=source, text=True, check=True)
    return {"LD_LIBRARY_PATH": os.pathsep.join(filter(None, (str(output.parent), os.environ.get("LD_LIBRARY_PATH"))))}
