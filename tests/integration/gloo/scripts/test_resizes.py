"""Trainer and Lightning scripts keep their global batch with another number of ranks."""

import pytest

from disttrain_contract.messages import RESIZED, Instrumentation, RecoveryReport
from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import ScriptJob, run_plain
from support.scenarios.resizes import list_records, measure_weight_error

pytestmark = pytest.mark.torch
FRAMEWORKS = ["trainer", "lightning"]


def build_command(framework, options=""):
    return ["python", SCRIPTS / "resized_training.py", framework, "--output-dir", OUT, *options.split()]


def stop_early(folder, framework, options, ranks, stops):
    """Run a job until its first stop."""
    command = build_command(framework, options)
    job = ScriptJob(folder, command, ranks=ranks, framework=framework, env={"STOP_STEPS": stops})
    assert not job.start()
    return job


def list_worker_counts(job):
    return [each.worker_counts for each in job.reports.of(Instrumentation, 0) if each.worker_counts]


@pytest.mark.parametrize(
    ("framework", "options", "sizes", "stops"),
    [
        ("lightning", "--stages --epochs 2 --limit-validation", [2, 1], "5"),
        ("lightning", "--derived-batch --own-sampler --max-steps 13", [2, 1, 2], "5 7"),
        ("lightning", "--samples 49 --accumulation 3 --drop-last", [2, 3], "5"),
        ("trainer", "--stages --epochs 2 --derived-schedule --loss added", [2, 1], "5"),
        ("trainer", "--derived-batch --drop-last --max-steps 11", [1, 2], "4"),
        ("trainer", "--samples 45 --accumulation 3", [2, 3, 1], "2 5"),
        ("trainer", "--fsdp --accumulation 1 --epochs 1", [4, 2], "4"),
        ("trainer", "--samples 23", [1, 2], "4"),
        ("trainer", "--loss own --samples 64 --epochs 1", [2, 1], "5"),
    ],
)
def test_resize_keeps_updates(tmp_path, framework, options, sizes, stops):
    job = stop_early(tmp_path, framework, options, sizes[0], stops)
    for number, ranks in enumerate(sizes[1:], 2):
        job.resize(ranks)
        assert job.start() == (number == len(sizes))
    plain = run_plain(tmp_path, build_command(framework, options), ranks=sizes[0], framework=framework)
    assert len(job.restores) == len(sizes) - 1
    assert list_records(job.log) == list_records(plain.log)
    assert measure_weight_error(job.job_dir / "out", plain.job_dir / "out") < 1e-4
    assert not job.not_restored
    assert all(RESIZED in report.unchecked for report in job.reports.of(RecoveryReport))


def test_uneven_size_is_refused_and_state_is_kept(tmp_path):
    job = stop_early(tmp_path, "trainer", "", 2, "4")
    job.resize(3)
    assert not job.start()
    assert "Use a world size of 1 or 2, or set spec.recovery.allowBatchChange" in job.log
    assert job.start(allows_batch_change=True)
    assert len(job.restores) == 2 and len(set(job.restores)) == 1
    assert job.not_restored


@pytest.mark.parametrize(("framework", "cause"), [("trainer", "a stream"), ("lightning", "not one DataLoader")])
def test_stream_keeps_its_size(tmp_path, framework, cause):
    job = stop_early(tmp_path, framework, "--stream --max-steps 8", 2, "4")
    assert cause in job.instrumentation.size_limit and set(list_worker_counts(job)) == {(1,)}
    job.resize(1)
    assert not job.start()
    assert f"cannot keep the global batch of the saved state, because the data is {cause}" in job.log


def test_schedule_from_world_size_is_refused(tmp_path):
    job = stop_early(tmp_path, "lightning", "--derived-schedule", 2, "4")
    job.resize(1)
    assert not job.start()
    assert "computes its learning rate schedule from the number of ranks. The state is kept" in job.log


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_new_job_keeps_the_settings_of_the_original_size(tmp_path, framework):
    command = build_command(framework, "--derived-length")
    first = stop_early(tmp_path, framework, "--derived-length", 2, "5")
    job = ScriptJob(tmp_path, command, ranks=1, framework=framework).run()
    plain = run_plain(tmp_path, command, framework=framework)
    assert list_records(first.log + job.log) == list_records(plain.log)
    assert measure_weight_error(job.job_dir / "out", plain.job_dir / "out") < 1e-4
    assert not list_records(ScriptJob(tmp_path, command, framework=framework).run().log), "the result was trained again"


@pytest.mark.parametrize(
    ("framework", "options", "cause"),
    [
        ("trainer", "--loss constant --epochs 1", "the loss of an update has changed"),
        ("lightning", "--own-rate --epochs 1", "the learning rate of an update has changed"),
        ("lightning", "--teacher --accumulation 1 --epochs 1", "changes weights in each batch"),
    ],
)
def test_other_outcome_is_refused_and_state_is_kept(tmp_path, framework, options, cause):
    job = stop_early(tmp_path, framework, options, 2, "5")
    job.resize(1)
    assert not job.start() and cause in job.log
    job.resize(2)
    assert len(set(job.run().restores)) == 1
    plain = run_plain(tmp_path, build_command(framework, options), framework=framework)
    assert measure_weight_error(job.job_dir / "out", plain.job_dir / "out") < 1e-4


def test_elastic_job_with_other_outcome_waits_for_its_workers(tmp_path):
    job = stop_early(tmp_path, "lightning", "--loss constant", 2, "5")
    job.resize(1)
    assert not job.start(lambda: job.instrumentation.awaits_workers, desired_workers=2)
    assert job.instrumentation.awaits_workers and job.instrumentation.worker_counts == (2,)


def test_buffer_that_moves_in_each_batch_keeps_the_size(tmp_path):
    job = stop_early(tmp_path, "lightning", "--moving-buffer --samples 64", 2, "5")
    assert job.instrumentation.worker_counts == (1,) and "in each batch" in job.instrumentation.size_limit
    job.resize(4)
    assert not job.start() and "changes weights in each batch" in job.log


def test_noisy_loss_continues_unchecked(tmp_path):
    job = stop_early(tmp_path, "lightning", "--noise --loss own", 2, "17")
    job.resize(1)
    assert any("the loss" in each for each in job.run().recovery.unchecked)


def test_partial_group_does_not_begin_training(tmp_path):
    job = ScriptJob(tmp_path, build_command("lightning"), ranks=1, framework="lightning")

    def is_waiting():
        return any(each.awaits_workers for each in job.reports.of(Instrumentation, 0))

    assert not job.start(is_waiting, desired_workers=2)
    assert is_waiting()
    assert not list_records(job.log)


def test_second_fit_gets_the_original_accumulation(tmp_path):
    job = stop_early(tmp_path, "lightning", "--epochs 1 --more-epochs 1", 2, "4")
    job.resize(1)
    assert not job.start(lambda: job.instrumentation.awaits_workers, desired_workers=2)
    job.resize(2)
    job.run()
    plain = run_plain(tmp_path, build_command("lightning", "--epochs 1 --more-epochs 1"), framework="lightning")
    assert list_records(job.log) == list_records(plain.log)
    assert measure_weight_error(job.job_dir / "out", plain.job_dir / "out") < 1e-4
