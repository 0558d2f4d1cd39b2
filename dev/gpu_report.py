"""Runs pytest on real GPUs for `make test-gpu`, and ends with a report to paste into a bug report.

pytest and torch run in child processes, so that there is a report even if a driver crashes them. The workers run in the
machine's own Python if its torch can use a GPU, because the locked torch may be too new for the machine's driver.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from xml.etree import ElementTree

from disttrain.local.interpreter import select_interpreter
from disttrain.sdk.errors import BadInput

_WORKER_PYTHON = "TEST_WORKER_PYTHON"
_CAN_TRAIN = "import sys, torch; print(sys.version_info >= (3, 11) and torch.cuda.is_available())"
_DESCRIBE_PACKAGES = """
import importlib.metadata, platform
versions = {each.name.lower(): each.version for each in importlib.metadata.distributions() if each.name}
names = ("torch", "transformers", "accelerate", "lightning")
print(f"Python {platform.python_version()}", *(f"{name} {versions.get(name, 'missing')}" for name in names), sep=", ")
"""
_DESCRIBE_CUDA = """
import torch
nccl = ".".join(map(str, torch.cuda.nccl.version())) if torch.distributed.is_nccl_available() else None
print(f"CUDA {torch.version.cuda}, NCCL {nccl}, visible GPUs: {torch.cuda.device_count()}")
"""
_COMMANDS = {
    "Commit": ("git", "describe", "--always", "--dirty"),
    "GPUs": ("nvidia-smi", "--query-gpu=name,memory.total,driver_version,compute_mode", "--format=csv"),
    "Topology": ("nvidia-smi", "topo", "-m"),
}
_VARIABLES = ("CUDA_VISIBLE_DEVICES", "NCCL_", "TORCH_NCCL_", "TEST_GPU_COUNT")
_COMMAND_SECONDS = 120
_MAX_MESSAGE_LENGTH = 300


def main(arguments: Sequence[str]) -> int:
    """Run pytest with these arguments, print the report, and return pytest's exit code."""
    python = select_worker_python(os.environ)
    try:
        select_interpreter({**os.environ, "PATH": str(Path(python).parent)})
    except BadInput as error:  # Every test would fail with it.
        sys.exit(f"{error}: {error.hint}")
    with tempfile.TemporaryDirectory() as folder:
        junit_file = Path(folder, "results.xml")
        command = [sys.executable, "-m", "pytest", *arguments, f"--junitxml={junit_file}"]
        process = subprocess.Popen(command, env=os.environ | {"TEST_GPUS": "real", _WORKER_PYTHON: python})
        while process.returncode is None:
            with suppress(KeyboardInterrupt):  # pytest gets Ctrl-C too, and then writes the results that it has.
                process.wait()
        results = describe_results(junit_file)
    report = "\n".join([*describe_machine(python), f"Exit code of pytest: {process.returncode}", *results])
    print(f"\nPaste this into a bug report, after removing any private paths or host names:\n\n```text\n{report}\n```")
    return process.returncode


def select_worker_python(environment: Mapping[str, str]) -> str:
    """Return TEST_WORKER_PYTHON, or else the `python` on the PATH if it can use a GPU, or else this interpreter."""
    chosen = environment.get(_WORKER_PYTHON)
    found = shutil.which(chosen or "python", path=environment.get("PATH"))
    if chosen and not (found and Path(found).with_name("python").exists()):
        sys.exit(f"{_WORKER_PYTHON} is {chosen}, but it must be the program `python` of a Python environment")
    # The interpreters of virtual environments are links to the same file, so their directories are compared.
    if found is None or Path(found).parent.samefile(Path(sys.executable).parent):
        return sys.executable
    return (
        str(Path(found).absolute()) if chosen or _read_output((found, "-c", _CAN_TRAIN)) == "True" else sys.executable
    )


def describe_machine(python: str) -> list[str]:
    """Return the report's lines about the software, the GPUs and the variables that affect them."""
    variables = [f"{name}={value}" for name, value in sorted(os.environ.items()) if name.startswith(_VARIABLES)]
    return [
        f"System: {platform.platform()}, Python {platform.python_version()}",
        f"Workers: {python}, {_read_output((python, '-c', _DESCRIBE_PACKAGES))}",
        *(f"{title}: {_read_output(command)}" for title, command in _COMMANDS.items()),
        f"torch: {_read_output((python, '-c', _DESCRIBE_CUDA))}",
        f"Variables: {' '.join(variables) or 'none'}",
    ]


def describe_results(junit_file: Path) -> list[str]:
    """Return the numbers of tests, a line for each failed test, and one for each reason to skip."""
    try:
        root = ElementTree.parse(junit_file)
    except OSError, ElementTree.ParseError:
        return ["Tests: no results. pytest crashed, or did not start them. They need a visible GPU."]
    passed = 0
    failures = []
    skips: Counter[str] = Counter()
    for case in root.iterfind(".//testcase[@name]"):  # An interrupted test has no name.
        if errors := case.findall("failure") + case.findall("error"):
            failures.append(f"  FAILED {case.get('classname')}::{case.get('name')}: {_format_message(errors[0])}")
        elif (skipped := case.find("skipped")) is not None:
            skips[_format_message(skipped)] += 1
        else:
            passed += 1
    return [
        f"Tests: {passed} passed, {len(failures)} failed, {skips.total()} skipped",
        *failures,
        *(f"  MEASURED {each.get('name')}: {each.get('value')}" for each in root.iterfind(".//property")),
        *(f"  SKIPPED {count}: {reason}" for reason, count in skips.items()),
    ]


def _format_message(element: ElementTree.Element) -> str:
    return " ".join(element.get("message", "").split())[:_MAX_MESSAGE_LENGTH]


def _read_output(command: Sequence[str]) -> str:
    """Return the first paragraph of a command's output, or why there is none."""
    program = Path(command[0]).name
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=_COMMAND_SECONDS)
    except OSError as error:
        return f"cannot run {program}: {error.strerror}"
    except subprocess.TimeoutExpired:
        return f"{program} did not answer within {_COMMAND_SECONDS} s"
    if done.returncode:
        return f"{program} exited with {done.returncode}: {(done.stdout + done.stderr).strip()[-_MAX_MESSAGE_LENGTH:]}"
    paragraph = done.stdout.partition("\n\n")[0].rstrip()
    return f"\n{paragraph}" if "\n" in paragraph else paragraph


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
