"""A loop resumes exactly, whichever generator, object or thread holds the iterator of its loader."""

from __future__ import annotations

import re

import pytest

from tests.support.harness.local_run import OUT, SCRIPTS, LocalRun, reference_digests

pytestmark = pytest.mark.torch
SCRIPT = SCRIPTS / "held_iterators.py"


def recover(folder, kinds, faults, ranks):
    command = ["python", SCRIPT, "--output-dir", OUT, *kinds]
    spec = {"workers": 1, "processesPerWorker": ranks, "recovery": {"resumeLoops": True, "budget": {"failures": 20}}}
    with LocalRun(folder, command, env={"FAULTS": " ".join(map(str, faults))}, snapshot_steps=5, **spec) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert re.findall(r"resuming at step (\d+)", run.log) == [str(step - 4) for step in faults]
    for kind in ("Recoverable", "RecoveryExact"):
        assert run.condition(kind)["status"] == "True", run.condition(kind)
    assert run.digests == reference_digests(SCRIPT, *kinds, ranks=ranks)
    return run


@pytest.mark.more
@pytest.mark.parametrize(
    ("kinds", "ranks"),
    [
        ("progress ahead thread cycle progress_over_list filter", 2),
        ("reused reused lazy two_holders thread_in_generator thread_over_epochs thread_with_workers slow", 1),
    ],
    ids=["two-ranks", "one-rank"],
)
def test_loop_is_exact(kinds, ranks, tmp_path):
    recover(tmp_path, kinds.split(), range(19, 20 * len(kinds.split()), 20), ranks)


@pytest.mark.more
def test_thread_skips_batches_in_each_recovery(tmp_path):
    run = recover(tmp_path, ["thread", "thread"], [24, 29, 34, 39], ranks=1)
    assert 5 < run.log.count("start 5 loads a batch") < 20


@pytest.mark.more
def test_step_and_generators_in_another_file(tmp_path):
    script = SCRIPTS / "split_loop/main.py"
    recovery = {"resumeLoops": True}
    with LocalRun(
        tmp_path, ["python", script], env={"KILL": "1"}, workers=1, recovery=recovery, snapshot_steps=5
    ) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert "resuming at step 15" in run.log
    assert [run.condition(kind)["status"] for kind in ("Recoverable", "RecoveryExact")] == ["True", "True"]
    assert run.digests == reference_digests(script, ranks=1)
