"""Tests that an edit of a mounted file takes effect without a new revision, and that a drawn rate is no edit."""

import re

import pytest

from disttrain_contract.messages import Failure
from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, save_every, write_earlier

pytestmark = pytest.mark.torch

PRINT = r"""sys.stdout.write(f"\nrate {optimizer.param_groups[0]['lr']}\nscale {float(SCALE)}\n")"""
READ = 'float(open("rate.txt").read())'
READ_ON_RANK_ZERO = f"""[{READ} if os.environ["RANK"] == "0" else None]
dist.init_process_group("gloo")
dist.broadcast_object_list(RATE)
RATE = RATE[0]"""
READ_IN_POD = """None
from unittest import mock
with mock.patch.dict(os.environ, DISTTRAIN_JOB_DIR=os.path.abspath(os.environ["RANK"])):
    RATE = float(open(os.environ["RANK"] + "/rate.txt").read())"""
DRAW = """0.01 / int(os.environ["DISTTRAIN_INCARNATION"])
name = f"trials-{os.environ['RANK']}.txt"
with open(name, "a") as journal:
    print(RATE, file=journal)
open(name).read(), open("notes.yaml").read()"""


def write_script(folder, rate, *, scale="1.0"):
    """Write `late_typo.py` with this expression for its rate."""
    text = (SCRIPTS / "late_typo.py").read_text().replace("import sys", "import os\nimport sys")
    text = text.replace(
        '    dist.init_process_group("gloo")', '    dist.is_initialized() or dist.init_process_group("gloo")'
    )
    text = text.replace("RATE = 0.01", f"RATE = {rate}").replace("tensor(1.0)", f"tensor({scale})")
    text = text.replace("param_gruops", "param_groups")
    text = text.replace('print("rate", optimizer.param_groups[0]["lr"], "scale", float(SCALE))', PRINT)
    # Only the first start fails, so that a test can leave the script as it is.
    text = text.replace("if step == 23:", 'if step == 23:\n        assert os.environ["DISTTRAIN_INCARNATION"] != "1"')
    write_earlier(folder / "train.py", text)


def fail_once(folder, client):
    """Return a job that has a snapshot of step 20 and a checkpoint of step 15."""
    job = ScriptJob(
        folder, ["python", folder / "train.py", client], framework=client if client == "trainer" else None,
        resume_loops=client == "loop", snapshot_every_steps=5, checkpoint=save_every(15),
    )  # fmt: skip
    assert not job.start()
    return job


def list_rates(job):
    return re.findall(r"^rate (\S+)$", job.log, re.MULTILINE)


@pytest.mark.parametrize(("client", "source"), [("loop", "volume 15"), ("trainer", "memory 20")])
def test_edited_file_takes_effect(tmp_path, client, source):
    write_script(tmp_path, READ_ON_RANK_ZERO)
    write_earlier(tmp_path / "rate.txt", "0.01")
    job = fail_once(tmp_path, client)
    write_earlier(tmp_path / "rate.txt", "0.002")
    if source.startswith("volume"):
        job.memory.clear()
    assert job.run().restores == [source]
    assert list_rates(job) == ["0.002", "0.002"] and len(set(job.digests.values())) == 1
    assert not job.not_restored and not job.recovery.difference
    assert "the effect of the edit of rate.txt" in job.recovery.unchecked


def test_edited_script_takes_effect(tmp_path):
    write_script(tmp_path, "0.01")
    job = fail_once(tmp_path, "trainer")
    write_script(tmp_path, "0.002", scale="3.0")
    assert job.run().restores == ["memory 20"] and list_rates(job) == ["0.002", "0.002"]
    assert "scale 3.0" in job.log
    assert not job.not_restored and not job.recovery.difference


def test_journal_of_a_search_is_no_edit(tmp_path):
    write_script(tmp_path, DRAW)
    write_earlier(tmp_path / "notes.yaml", "unrelated: 0.1")
    job = fail_once(tmp_path, "loop")
    write_earlier(tmp_path / "notes.yaml", "unrelated: 0.3  # A comment.")
    assert job.run().restores == [] and list_rates(job) == ["0.005", "0.005"]


def test_edit_that_has_reached_one_pod_waits_for_the_other(tmp_path):
    # The ranks share the machine, so each has a job directory of its own while it reads the file.
    write_script(tmp_path, READ_IN_POD)
    for rank in "01":
        (tmp_path / rank).mkdir()
        write_earlier(tmp_path / rank / "rate.txt", "0.01")
    job = fail_once(tmp_path, "loop")
    write_earlier(tmp_path / "1" / "rate.txt", "0.002")
    assert not job.start() and not list_rates(job)
    assert "Outage" in {failure.failure_class for failure in job.reports.of(Failure)}
    write_earlier(tmp_path / "0" / "rate.txt", "0.002")
    assert job.run().restores[-1] == "memory 20" and list_rates(job) == ["0.002", "0.002"]
