"""A set-up that runs again gets the first start's seeds and output folder, and saving by the clock goes on."""

from __future__ import annotations

import re

import pytest

from tests.support.harness.local_run import ONE_POD, SCRIPTS, LocalRun, reference_digests

pytestmark = pytest.mark.torch


def start(folder, faults, *arguments, out="out", recovery=None, **spec):
    command = ["python", SCRIPTS / "loop_set_up.py", "--output-dir", folder / out, *arguments]
    recovery = {"resumeLoops": True, **(recovery or {})}
    return LocalRun(folder, command, env={"FAULTS": faults}, recovery=recovery, snapshot_steps=5, **spec)


def list_draws(run):
    return set(re.findall(r"rank \d has drawn (.*)", run.log))


def assert_one_folder(out):
    assert len(list(out.iterdir())) == 8
    for way in out.iterdir():
        # A start that is killed in its set-up leaves a new folder with empty files.
        (folder,) = {file.parent.resolve() for file in way.glob("*/*") if file.stat().st_size}
        assert (folder / "best.pt").exists(), way
        for name in ["scores.csv"] if way.name.startswith("late") else ["scores.csv", "train.log"]:
            rows = (folder / name).read_text().split()
            assert list(dict.fromkeys(rows)) == ["0.9", "0.7", "0.8"], way  # Repeated steps append to a log again.


def test_folders_seeds_and_clock_survive_restarts(tmp_path):
    with start(tmp_path, "19 24", **ONE_POD) as run:
        run.wait()
    assert (run.status["state"], run.status["recovery"]["last"]["restoredStep"]) == ("Succeeded", 20)
    assert run.condition("RecoveryExact")["status"] == "True"
    assert_one_folder(tmp_path / "out")
    assert len(list_draws(run)) == 2
    assert run.log.count("saves=30 True") == 2
    assert run.digests == reference_digests("loop_set_up.py")


@pytest.mark.more
def test_kill_during_set_up_loses_no_file(tmp_path):
    with start(tmp_path, "set-up 19 set-up", "--unseeded", **ONE_POD) as run:
        run.wait()
    assert (run.status["state"], run.condition("RecoveryExact")["status"]) == ("Succeeded", "True")
    assert_one_folder(tmp_path / "out")


@pytest.mark.more
@pytest.mark.parametrize("checkpoint", [{}, None], ids=["volume", "no volume"])
def test_new_pod_gets_same_split(tmp_path, checkpoint):
    # Without a volume, the new pod does not know which folders are the job's own.
    out = "out" if checkpoint is not None else "out-$(RANK)"
    with start(tmp_path, "pod:19", "--unseeded", out=out, workers=2, checkpoint=checkpoint) as run:
        run.wait_for_log("waiting for the test")
        run.kill_worker(1)
        run.wait()
    assert (run.status["state"], run.status["recovery"]["last"]["restoredStep"]) == ("Succeeded", 15)
    assert run.condition("RecoveryExact")["status"] == "True"
    assert len(list_draws(run)) == 2


@pytest.mark.more
def test_resubmitted_job_keeps_split_and_folders(tmp_path):
    checkpoint = {"everySteps": 5, "async": False}
    with start(tmp_path, "pod:19", "--unseeded", checkpoint=checkpoint, **ONE_POD) as first:
        first.wait_for_log("waiting for the test")
    with start(tmp_path, "", "--unseeded", checkpoint=checkpoint, **ONE_POD) as second:
        second.wait()
    assert second.status["state"] == "Succeeded" and "from step 15" in second.log
    assert list_draws(second) == list_draws(first)
    assert_one_folder(tmp_path / "out")
