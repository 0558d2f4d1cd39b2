"""A job never continues from a state that is known to be incomplete, and a noisy job is not taken for one."""

import re
import signal
from dataclasses import replace

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, run_plain, save_every

pytestmark = pytest.mark.torch


def build_command(kind, *arguments):
    return ["python", SCRIPTS / "lost_state.py", kind, *arguments]


def submit(folder, kind, faults, *arguments, every_steps=4, **settings):
    checkpoint = save_every(every_steps, keep=2)
    settings |= {"resume_loops": True, "snapshot_every_steps": 4, "checkpoint": checkpoint}
    return ScriptJob(folder, build_command(kind, *arguments), env={"FAULTS": faults}, **settings)


def compute_digests(folder, kind):
    return run_plain(folder, build_command(kind)).digests


def list_steps(job):
    return list(map(int, re.findall(r"computed (\d+)", job.log)))


def stop_after(job, step):
    sent = []

    def send():
        if step in list_steps(job) and not sent:
            sent.append(job.signal_ranks(signal.SIGTERM, grace_seconds=120))

    assert not job.start(send)


def test_last_complete_checkpoint_is_kept_and_taken(tmp_path):
    job = submit(tmp_path, "hook", "1@26").run(failures=2)
    assert job.restores == ["memory 24", "volume 8"]
    assert list_steps(job) == [*range(1, 27), *range(9, 31)], "no step is made with the incomplete state"
    assert job.digests == compute_digests(tmp_path, "hook") and not job.not_restored
    assert {path.name for path in job.job_dir.glob("previous/*/step-*")} == {"step-00000020", "step-00000024"}


def test_own_resume_precedes_step_zero(tmp_path):
    job = submit(tmp_path, "hook", "1@27", "own.pt", every_steps=1000).run(failures=2)
    assert job.restores[-1] == "script 24" and job.digests == compute_digests(tmp_path, "hook")


def test_long_way_back_fails_with_all_state_kept(tmp_path):
    job = submit(tmp_path, "hook", "1@26", every_steps=10)
    assert not job.start() and not job.start()
    job.rules = replace(job.rules, rollbacks=(replace(job.rules.rollbacks[0], earliest_step=11),))
    assert not job.start()
    failure = job.reports.of(Failure)[-1]
    assert failure.failure_class is FailureClass.INEXACT
    assert "Going back to step 10 " in failure.message and "allow-incomplete" in failure.message

    later = submit(tmp_path, "hook", "", allow_incomplete=True).run()
    assert later.restores == ["volume 24"] and "hook" in later.not_restored[0]


def test_steps_that_differ_alike_twice_lead_back(tmp_path):
    job = submit(tmp_path, "offset", "1@14 1@never 1@never 1@21").run(failures=5)
    # The last state needs no further test, because the job knows by then what all of its states lack.
    assert job.restores == ["memory 12", "memory 12", "memory 20"]
    assert list_steps(job) == [*range(1, 15), *range(13, 21), *range(13, 21), *range(1, 22), *range(1, 31)]
    assert job.digests == compute_digests(tmp_path, "offset")


def test_lost_state_that_draws_other_random_numbers_leads_back(tmp_path):
    job = submit(tmp_path, "draws", "1@14").run(failures=3)
    assert job.digests == compute_digests(tmp_path, "draws")


@pytest.mark.parametrize(
    ("kind", "cause"),
    [
        ("timer", "the random numbers from step 14 on (rank 1)"),
        ("early-timer", "the random numbers from step 13 on (rank 1)"),
        ("device", "the kind of device (rank 0)"),
    ],
)
def test_other_input_needs_no_second_repetition(tmp_path, kind, cause):
    job = submit(tmp_path, kind, "1@15").run(failures=1)
    assert job.restores == ["memory 12"] and cause in job.not_restored


@pytest.mark.parametrize("kind", ["augmented-offset", "augmented"])
def test_unseeded_augmentation_does_not_hide_lost_state(tmp_path, kind):
    is_lost = kind.endswith("offset")
    job = submit(tmp_path, kind, "1@14").run(failures=2 + is_lost)
    assert job.restores == ["memory 12", "memory 12"] and bool(job.rules.rollbacks) == is_lost
    assert job.not_restored == ["the random augmentation of batch[1]"]


def test_noisy_job_pays_for_one_test(tmp_path):
    job = submit(tmp_path, "noise", "1@6 1@never 1@22").run(failures=3)
    assert job.restores == ["memory 4", "memory 4", "memory 20"]
    assert not job.rules.rollbacks and job.rules.repetition.is_noise


def fill_spools(folder):
    for path in (folder / f"spool-{rank}" / f"{number:02d}" for rank in range(2) for number in range(50)):
        path.parent.mkdir(exist_ok=True)
        path.touch()


def test_own_save_that_has_used_up_input_precedes_an_older_snapshot(tmp_path):
    fill_spools(tmp_path)
    job = submit(tmp_path, "spool", "0@16", "own.pt", every_steps=1000).run(failures=2)
    assert job.restores[-1] == "script 16" and list_steps(job) == [*range(1, 31)]


def test_input_that_is_used_up_gets_no_second_repetition(tmp_path):
    fill_spools(tmp_path)
    job = submit(tmp_path, "spool", "1@14", every_steps=1000).run(failures=1)
    assert len(job.restores) == 1 and len(list_steps(job)) <= 33


def test_stop_leaves_steps_for_a_later_job(tmp_path):
    first = submit(tmp_path, "offset", "1@never", every_steps=1000)
    stop_after(first, 10)
    later = submit(tmp_path, "offset", "", every_steps=1000).run(failures=2)
    assert later.restores == [f"volume {list_steps(first)[-1] - 2}"] * 2
    assert later.digests == compute_digests(tmp_path, "offset")


def test_incomplete_checkpoint_that_does_not_fit_leads_back(tmp_path):
    stop_after(submit(tmp_path, "pruned", "1@never"), 14)
    later = submit(tmp_path, "pruned", "").run(failures=1)
    assert later.restores[-1] == "volume 8" and later.digests == compute_digests(tmp_path, "pruned")


def test_steps_after_a_stop_confirm_the_state(tmp_path):
    first = submit(tmp_path, "plain", "1@never", every_steps=1000)
    stop_after(first, 10)
    later = submit(tmp_path, "plain", "", every_steps=1000).run()
    later.assert_restored("volume", list_steps(first)[-1] - 2, repeated_steps=2)
    assert later.digests == compute_digests(tmp_path, "plain")
