"""Tests tasks and scripts on a tmpfs that is too small for all of their checkpoints."""

import subprocess
import time

import pytest

from disttrain_contract.env import RunConfig
from disttrain_contract.messages import CheckpointProblem
from disttrain_operator.parsing.observe_spec import parse_strategy
from support.harness.gloo_ranks import Ranks
from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, save_every

pytestmark = pytest.mark.torch


@pytest.fixture
def resize(tmp_path):
    """Mount the job's directory, and yield a function that sets its size in MiB."""
    (volume := tmp_path / "job").mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "tmpfs", volume], check=False).returncode:
        pytest.skip("mounting a tmpfs needs root")
    yield lambda mebibytes: subprocess.run(["mount", "-o", f"remount,size={mebibytes}m", volume], check=True)
    subprocess.run(["umount", "--lazy", volume], check=True)


def start_task(folder, shard):
    strategy = parse_strategy({"parallelism": {"shard": shard}})
    run = RunConfig(entrypoint="support.scripts.full_volume:build", strategy=strategy, checkpoint=save_every(10))
    return Ranks(folder, run, 2, job_dir=folder / "job", env={"_DISTTRAIN_VOLUME_WAIT_SECONDS": "120"})


def create_job(folder, *arguments, keep=3, **settings):
    command = ["python", SCRIPTS / "full_volume.py", *arguments]
    return ScriptJob(folder, command, ranks=1, checkpoint=save_every(10, keep=keep), **settings)


def list_steps(folder):
    return sorted(int(path.name.removeprefix("step-")) for path in folder.glob("job/checkpoints/**/step-*"))


@pytest.mark.parametrize("shard", ["none", "full"])
def test_older_checkpoints_make_room(tmp_path, resize, shard):
    resize(15)
    with start_task(tmp_path, shard) as ranks:
        assert ranks.wait_for_exit() == [0, 0], ranks.output()
    assert list_steps(tmp_path) == [50, 60]
    log = ranks.output(0) + ranks.output(1)
    assert "deleted the checkpoint of step 10 to make room" in log and "was not saved" not in log


@pytest.mark.parametrize("shard", ["none", "full"])
def test_result_waits_for_room(tmp_path, resize, shard):
    resize(7)
    with start_task(tmp_path, shard) as ranks:
        problem = ranks.wait_for(lambda _, body: isinstance(body, CheckpointProblem) and body.step == 60)
        assert problem.reason == "DiskFull" and problem.needed_bytes > 7 * 2**20
        while "the result stays in memory" not in ranks.output():
            assert ranks.processes[0].is_alive(), ranks.output()
            time.sleep(0.05)
        resize(100)
        assert ranks.wait_for_exit() == [0, 0], ranks.output()
    assert list_steps(tmp_path) == [10, 60]


def test_torch_save_makes_room_and_then_waits(tmp_path, resize):
    def enlarge_during_wait():
        if "by-file.pt waits for room" in job.log:
            resize(100)

    resize(18)
    job = create_job(tmp_path, "saves", resume_loops=True, env={"_DISTTRAIN_VOLUME_WAIT_SECONDS": "8"})
    assert job.start(enlarge_during_wait)
    assert "by-file.pt waits" in job.log and "by-path.pt waits" not in job.log
    assert list_steps(tmp_path) in ([50], [60])


def test_trainer_limit_applies(tmp_path, resize):
    resize(44)
    job = create_job(tmp_path, "trainer", "1").run()
    assert list_steps(tmp_path) == [60]
    assert (job.job_dir / "out/checkpoint-60/optimizer.pt").exists()


def test_save_model_makes_room(tmp_path, resize):
    resize(54)
    job = create_job(tmp_path, "trainer", "6", keep=5).run()
    assert list_steps(tmp_path) == [60]
    assert "deleted the checkpoint of step 50 to make room" in job.log
