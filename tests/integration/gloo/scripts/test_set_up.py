"""A set-up that runs again gets the first start's seeds and output folder, and saving by the clock goes on."""

import re

import pytest

from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import ScriptJob, run_plain, save_every

pytestmark = pytest.mark.torch


def create_job(folder, faults, *arguments, **settings):
    command = ["python", SCRIPTS / "loop_set_up.py", "--output-dir", folder / "out", *arguments]
    return ScriptJob(folder, command, env={"FAULTS": faults}, resume_loops=True, snapshot_every_steps=5, **settings)


def list_draws(job):
    return set(re.findall(r"rank \d has drawn (.*)", job.log))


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
    job = create_job(tmp_path, "19 24").run(failures=2)
    job.assert_restored("memory", 20, repeated_steps=3)
    assert_one_folder(tmp_path / "out")
    assert len(list_draws(job)) == 2
    assert job.log.count("saves=30 True") == 2
    assert job.digests == run_plain(tmp_path, ["python", SCRIPTS / "loop_set_up.py", "--output-dir", OUT]).digests


def test_kill_during_set_up_loses_no_file(tmp_path):
    job = create_job(tmp_path, "set-up 19 set-up", "--unseeded").run(failures=3)
    job.assert_restored("memory", 15, repeated_steps=3)
    assert_one_folder(tmp_path / "out")


def test_resubmitted_job_keeps_split_and_folders(tmp_path):
    first = create_job(tmp_path, "19", "--unseeded", checkpoint=save_every(5))
    assert not first.start()
    second = create_job(tmp_path, "", "--unseeded", checkpoint=save_every(5)).run()
    assert "from step 15" in second.log
    assert list_draws(second) == list_draws(first)
    assert_one_folder(tmp_path / "out")
