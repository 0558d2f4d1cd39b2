"""Jobs that call `disttrain_runtime.protect`. Each control is the same script under torchrun, where it does nothing."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from benchmarks.protect.trainers import LIBRARIES, count_added_lines, run_example
from support.harness.local_run import ONE_POD, SCRIPTS, LocalRun, assert_restored, find_condition, reference_digests

pytestmark = pytest.mark.torch
SCRIPT = "protected_loops.py"


def build_command(*arguments: str) -> list[str]:
    return ["python", str(SCRIPTS / SCRIPT), *arguments]


def list_steps(run: LocalRun) -> list[int]:
    return [int(step) for step in re.findall(r"rank 0 has made step (\d+)", run.log)]


@pytest.mark.parametrize(
    ("style", "killed", "restored", "recovery"),
    [
        pytest.param("engine", 19, 15, {}, id="engine", marks=pytest.mark.quick),
        # The snapshot that is due after the last batch of an epoch is taken a step later.
        pytest.param("workers", 25, 21, {}, id="workers", marks=pytest.mark.more),
        pytest.param("workers", 25, 21, {"resumeLoops": True}, id="resume-loops", marks=pytest.mark.more),
        pytest.param("steps", 29, 25, {}, id="steps", marks=pytest.mark.more),
        pytest.param("no-loader", 29, 25, {}, id="no-loader", marks=pytest.mark.more),
        pytest.param("fsdp-stream", 24, 20, {}, id="fsdp-stream", marks=pytest.mark.more),
    ],
)
def test_kills_in_and_after_the_block(tmp_path: Path, style: str, killed: int, restored: int, recovery: dict) -> None:
    env = {"DIE": f"1@{killed} 1@41"}
    with LocalRun(tmp_path, build_command(style), env=env, snapshot_steps=5, recovery=recovery, **ONE_POD) as run:
        job = run.wait()
    assert job["status"]["incarnation"] == 3
    # A loop that ignores `is_finished` makes one more step, which the end of the block undoes.
    last = 41 if style == "no-loader" else 40
    assert list_steps(run) == [*range(1, killed), *range(restored + 1, last + 1)]
    assert_restored(job, repeated_steps=killed - 1 - restored)
    assert find_condition(job, "Recoverable")["status"] == "True"
    assert run.digests == reference_digests(SCRIPT, style)


@pytest.mark.more
def test_new_job_continues_from_checkpoint(tmp_path: Path) -> None:
    with LocalRun(
        tmp_path, build_command("epochs"), env={"STEP_SECONDS": "0.3"}, snapshot_steps=None, **ONE_POD
    ) as run:
        run.wait_for_log("rank 0 has made step 12")
        run.terminate()
        run.wait()
    stopped = list_steps(run)[-1]
    with LocalRun(tmp_path, build_command("epochs"), snapshot_steps=None, **ONE_POD) as run:
        run.wait()
    assert 12 <= stopped < 40
    assert list_steps(run) == list(range(stopped + 1, 41))
    assert run.digests == reference_digests(SCRIPT, "epochs")

    longer = build_command("epochs", "--epochs=5")
    with LocalRun(tmp_path, longer, snapshot_steps=None, checkpoint={"resume": "Always"}, **ONE_POD) as run:
        run.wait()
    assert list_steps(run) == list(range(41, 51))
    assert run.digests == reference_digests(SCRIPT, "epochs", "--epochs=5")


@pytest.mark.more
def test_mistakes_are_reported_before_a_failure(tmp_path: Path) -> None:
    with LocalRun(tmp_path, build_command("mistakes"), snapshot_steps=5, **ONE_POD) as run:
        recoverable = find_condition(run.wait(), "Recoverable")
    assert recoverable["status"] == "False"
    assert "the position of a DataLoader that protect() has not got" in recoverable["message"]
    assert "the position of the loop would be lost" in recoverable["message"]
    assert "the gradients that remain from earlier steps" in recoverable["message"]


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("library", LIBRARIES)
def test_library_example_survives_kill_and_stop(tmp_path: Path, library: str) -> None:
    outcome = run_example(library, tmp_path)
    assert outcome.exact_faults == 2, outcome
    assert outcome.exact.startswith("True") and outcome.recoverable.startswith("True"), outcome
    assert 0 < count_added_lines(library) <= 20
