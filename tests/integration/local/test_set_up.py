"""The set-up of a replacement pod gets the first start's seeds, even without a volume."""

from __future__ import annotations

import re

import pytest

from support.harness.local_run import SCRIPTS, LocalRun

pytestmark = pytest.mark.torch


def start(folder, faults, *arguments, out="out", recovery=None, **spec):
    command = ["python", SCRIPTS / "loop_set_up.py", "--output-dir", folder / out, *arguments]
    recovery = {"resumeLoops": True, **(recovery or {})}
    return LocalRun(folder, command, env={"FAULTS": faults}, recovery=recovery, snapshot_steps=5, **spec)


def list_draws(run):
    return set(re.findall(r"rank \d has drawn (.*)", run.log))


def test_new_pod_gets_same_split(tmp_path):
    # Without a volume, the new pod does not know which folders are the job's own.
    out = "out-$(RANK)"
    with start(tmp_path, "pod:19", "--unseeded", out=out, workers=2, checkpoint=None) as run:
        run.wait_for_log("waiting for the test")
        run.kill_worker(1)
        run.wait()
    assert (run.status["state"], run.status["recovery"]["last"]["restoredStep"]) == ("Succeeded", 15)
    assert run.condition("RecoveryExact")["status"] == "True"
    assert len(list_draws(run)) == 2
