"""A Trainer or Lightning script that is continued with edited settings uses them, and never starts over."""

import json
import re

import pytest

from disttrain_contract.messages import Failure
from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, save_every, write_earlier

pytestmark = pytest.mark.torch


def create_job(folder, framework, resume="Always", ranks=1, **settings):
    command = ["python", SCRIPTS / "edited_settings.py", framework]
    options = {"env": {"SETTINGS": json.dumps(settings)}, "checkpoint": save_every(4, resume=resume)}
    return ScriptJob(folder, command, framework=framework, ranks=ranks, snapshot_every_steps=1, **options)


def list_rates(job):
    return [float(rate) for rate in re.findall(r"rate=(\S+)", job.log)]


@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_edited_rate_takes_effect_once(tmp_path, framework):
    assert not create_job(tmp_path, framework, fails_at=6).start()

    refused = create_job(tmp_path, framework, resume="IfUnfinished", rate=0.001)
    assert not refused.start() and not list_rates(refused)
    assert "RunChanged" in {failure.failure_class for failure in refused.reports.of(Failure)}

    edited = create_job(tmp_path, framework, rate=0.001, fails_at=9)
    assert not edited.start()
    edited._env["SETTINGS"] = json.dumps({"rate": 0.001})
    assert edited.run().restores == ["volume 4", "memory 9"]
    assert list_rates(edited) == pytest.approx([0.001 * (1 - step / 12) for step in range(4, 12)])
    assert not edited.not_restored and not edited.recovery.difference


def test_rate_in_a_mounted_file_takes_effect_within_a_job(tmp_path):
    write_earlier(tmp_path / "settings.json", json.dumps({"fails_at": 6}))
    job = create_job(tmp_path, "lightning", resume="IfUnfinished")
    assert not job.start()
    write_earlier(tmp_path / "settings.json", json.dumps({"rate": 0.001}))
    job.memory.clear()
    assert job.run().restores == ["volume 4"]
    assert list_rates(job)[6:] == pytest.approx([0.001 * (1 - step / 12) for step in range(4, 12)])
    assert not job.not_restored and not job.recovery.difference


@pytest.mark.parametrize(("framework", "ranks"), [("trainer", 2), ("lightning", 1)])
def test_same_samples_in_smaller_batches_are_no_damage(tmp_path, framework, ranks):
    assert not create_job(tmp_path, framework, ranks=ranks, fails_at=6).start()
    halved = create_job(tmp_path, framework, ranks=ranks, batch=4, accumulation=2).run()
    assert halved.restores == ["volume 4"]
    assert not halved.not_restored and not halved.recovery.difference
    assert "the same samples in each step" in str(halved.recovery.unchecked)
    undisturbed = create_job(tmp_path / "undisturbed", framework, ranks=ranks).run()
    assert set(re.findall(r"sum=\S+", halved.log)) == set(re.findall(r"sum=\S+", undisturbed.log))
