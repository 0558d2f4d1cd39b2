"""Nothing that happens after a training call has returned can lose or change its result."""

import pytest

from support.harness.local_run import OUT, SCRIPTS
from support.harness.script_job import DEFAULT_CHECKPOINTS, ScriptJob, save_every

pytestmark = pytest.mark.torch
SCRIPT = [SCRIPTS / "large_states.py", "--output-dir", OUT]


def assert_result_is_loaded(job):
    digests = job.digests
    job.memory.clear()
    assert job.run().restores == ["volume 28"]
    assert job.digests == digests and not job.not_restored


@pytest.mark.parametrize("case", ["protect SIGTERM", "trainer SIGKILL", "lightning SIGKILL"])
def test_result_is_committed_before_the_script_continues(tmp_path, case):
    kind, signal = case.split()
    command = ["python", SCRIPTS / "with_slow_result.py", signal, *SCRIPT, kind]
    framework = {"trainer": "trainer", "lightning": "lightning"}.get(kind)
    job = ScriptJob(
        tmp_path, command, ranks=1, framework=framework, checkpoint=DEFAULT_CHECKPOINTS, snapshot_every_steps=7
    )
    assert not job.start()
    assert "read again" not in job.log  # They are hashed while they are written.
    assert_result_is_loaded(job)


def test_result_survives_a_write_into_the_checkpoint_of_the_script(tmp_path):
    command = ["python", *SCRIPT, "saving_trainer"]
    job = ScriptJob(
        tmp_path, command, ranks=1, framework="trainer", checkpoint=DEFAULT_CHECKPOINTS, snapshot_every_steps=7
    )
    job.run()
    (own,) = tmp_path.rglob("checkpoint-28")
    for name in ("optimizer.pt", "model.safetensors"):
        (own / name).write_bytes(b"the file of another training")
    assert_result_is_loaded(job)


def test_result_replaces_a_checkpoint_of_the_same_step(tmp_path):
    job = ScriptJob(tmp_path, ["python", *SCRIPT, "protect"], ranks=1, checkpoint=save_every(14))
    assert_result_is_loaded(job.run())
