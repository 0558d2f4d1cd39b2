"""State in the objects of libraries for reinforcement learning is restored."""

from __future__ import annotations

import os
import re

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import ONE_POD, OUT, SCRIPTS, LocalRun, build_environment, reference_digests

pytestmark = pytest.mark.torch
LOOP, FRAMEWORKS = SCRIPTS / "reachable_state.py", SCRIPTS / "reachable_state_frameworks.py"


def add_libraries():
    return {"PYTHONPATH": f"{ensure_overlay('reinforcement')}{os.pathsep}{build_environment()['PYTHONPATH']}"}


def recover(folder, script, case, **spec):
    recovery = {"resumeLoops": script == LOOP}
    command = ["python", script, "--output-dir", OUT, case]
    with LocalRun(
        folder, command, env={"FAULTS": "0@19", **add_libraries()}, recovery=recovery, snapshot_steps=5, **spec
    ) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert re.findall(r"resuming at step (\d+)", run.log) == ["15"]
    return run


def assert_exact(run, expected):
    assert run.digests == expected
    for kind in ("Recoverable", "RecoveryExact"):
        assert run.condition(kind)["status"] == "True", run.condition(kind)


@pytest.mark.release
@pytest.mark.parametrize("case", ["simulator", "prioritized_replay"])
def test_loop_is_exact(case, tmp_path):
    assert_exact(recover(tmp_path, LOOP, case, **ONE_POD), reference_digests(LOOP, case, env=add_libraries()))


@pytest.mark.release
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_framework_is_exact(framework, tmp_path):
    run = recover(tmp_path, FRAMEWORKS, framework, workers=1)
    assert_exact(run, reference_digests(FRAMEWORKS, framework, ranks=1, env=add_libraries()))
