"""A script's own SIGTERM handler runs, and does not change what the job does."""

from __future__ import annotations

import re
import signal

import pytest

from support.harness.local_run import SCRIPTS, LocalRun, reference_digests, with_fault

pytestmark = pytest.mark.torch

WITH_HANDLER = """
import gc, os, runpy, signal, sys
import torch.distributed as dist

def handle_sigterm(number, frame):
    print(f"rank {{os.environ['RANK']}} handles signal {{int(number)}}", flush=True)
    {action}

signal.signal(signal.SIGTERM, handle_sigterm)
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def evict_worker(folder, command: list[str], action: str, step_seconds: float = 0.3, **spec) -> LocalRun:
    """Send SIGTERM to worker 1, and check that its handler runs once and that the job recovers from memory."""
    wrapper = folder / "with_handler.py"
    wrapper.write_text(WITH_HANDLER.format(action=action))
    env = {"STEP_SECONDS": str(step_seconds)}
    with LocalRun(folder, ["python", wrapper, *command[1:]], workers=2, env=env, snapshot_steps=1000, **spec) as run:
        run.wait_for_step(1)
        run.kill_worker(1, number=signal.SIGTERM)
        assert run.wait()["status"]["state"] == "Succeeded"
    # The operator stops worker 0 too, but its rank may have stopped with the group before that signal arrives.
    assert sorted(re.findall(r"rank (\d) handles signal 15", run.log)) in (["0", "1"], ["1"])
    assert (run.status["recovery"]["last"]["source"], run.status["recovery"]["last"]["lostSteps"]) == ("memory", 0)
    return run


def test_handler_saves_trainer_checkpoint(tmp_path):
    trainer = "next(each for each in gc.get_objects() if type(each) is sys.modules['transformers'].Trainer)"
    wrapper = tmp_path / "with_handler.py"
    wrapper.write_text(
        WITH_HANDLER.format(action=f"trainer = {trainer}; trainer._save_checkpoint(trainer.model, None)")
    )
    command = ["python", wrapper, *with_fault("none", 0, 0, "hf_trainer.py", "--resume", "--save-steps", "1000")[1:]]
    with LocalRun(tmp_path, command, workers=2, env={"STEP_SECONDS": "0.3"}, snapshot_steps=1) as run:
        run.wait_for_step(1)
        run.terminate()
        step = run.wait()["status"]["checkpoint"]["lastCommitted"]["step"]
    # The handler runs after the two further steps with which the next start checks the save.
    assert (run.job_dir / f"out/checkpoint-{step + 2}/trainer_state.json").exists()

    with LocalRun(tmp_path, command, workers=2, snapshot_steps=1) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert run.status["recovery"]["restoreReason"] == "FilesVerified"
    assert run.digests == reference_digests("hf_trainer.py")


def test_lightning(tmp_path):
    run = evict_worker(tmp_path, with_fault("none", 0, 0, "lightning_fit.py", "--num-nodes", "2"), "sys.exit(0)")
    assert run.digests == reference_digests("lightning_fit.py", "--devices", "2")


def test_loop_without_volume(tmp_path):
    script, action = SCRIPTS / "loop_reward_server.py", "raise OSError('the tracker is offline')"
    run = evict_worker(tmp_path, ["python", script], action, 0.2, checkpoint=None, recovery={"resumeLoops": True})
    assert "OSError: the tracker is offline" in run.log
    stopped = int(run.wait_for_log(r"stopped at step (\d+) after SIGTERM")[1])
    assert (run.status["recovery"]["last"]["restoredStep"], run.status["attempts"]) == (stopped, 0)
    assert run.digests == reference_digests(script)
