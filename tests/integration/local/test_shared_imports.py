"""The jobs of the tests share their imports unless that could change them. Losing that would only slow the suite."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from support.harness.local_run import LocalRun, build_environment
from support.harness.warm_python import can_share_imports

pytestmark = pytest.mark.torch

SCRIPT = """
import traceback, torch
print("shared:", any("warm_server" in frame.filename for frame in traceback.extract_stack()), torch.initial_seed())
"""


def run_ranks(folder: Path, **spec: Any) -> list[tuple[str, str]]:
    """Return for each rank whether it has the shared imports, and its seed."""
    if not can_share_imports(build_environment()):
        pytest.skip("this session shares no imports")
    (folder / "train.py").write_text(SCRIPT)
    with LocalRun(folder, ["python", "train.py"], snapshot_steps=None, instrumentation="None", **spec) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    return re.findall(r"shared: (\w+) (\d+)", run.log)


def test_each_pod_shares_the_imports_but_not_the_seed(tmp_path: Path) -> None:
    shared, seeds = zip(*run_ranks(tmp_path, workers=2), strict=True)
    assert (shared, len(set(seeds))) == (("True", "True"), 2)


def test_pod_with_a_variable_of_torch_imports_by_itself(tmp_path: Path) -> None:
    container = {"name": "trainer", "env": [{"name": "TORCH_CPP_LOG_LEVEL", "value": "ERROR"}]}
    ((shared, _),) = run_ranks(tmp_path, template={"spec": {"containers": [container]}})
    assert shared == "False"
