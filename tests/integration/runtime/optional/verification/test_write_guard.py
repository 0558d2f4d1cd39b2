"""Tests where a script may write under `disttrain verify`."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

WRITES = """
from pathlib import Path
from disttrain_runtime.optional.verification.files import RecordFiles
from disttrain_runtime.optional.verification.write_guard import guard_writes
guard_writes(RecordFiles(Path.cwd() / "job"), [str(Path.cwd() / "allowed")])
for name in ("job", "allowed", "other"):
    {write}
"""


@pytest.mark.parametrize(
    "write",
    [
        "Path(name, 'model').write_text('')",
        "import numpy, safetensors.numpy as s; s.save_file(dict(a=numpy.ones(1)), name + '/model')",
        pytest.param("import torch; torch.save(1, name + '/model')", marks=[pytest.mark.torch]),
    ],
    ids=["python", "safetensors", "torch"],
)
def test_writable_allows_only_its_directory(tmp_path: Path, write: str) -> None:
    for name in ("job", "allowed", "other", "temporary"):
        (tmp_path / name).mkdir()
    environment = {**os.environ, "TMPDIR": str(tmp_path / "temporary")}
    command = [sys.executable, "-c", WRITES.format(write=write)]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "disttrain verify protects files" in result.stderr
    assert {path.parent.name for path in tmp_path.glob("*/model")} == {"job", "allowed"}


def test_anonymous_file_can_be_resized(tmp_path: Path) -> None:
    write = "fd = memfd_create(name); os.ftruncate(fd, 8); print(os.fstat(fd).st_size)"
    source = "import os\nfrom disttrain_runtime.system.syscalls import memfd_create" + WRITES.format(write=write)
    result = subprocess.run([sys.executable, "-c", source], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.stdout.split() == ["8"] * 3, result.stderr
