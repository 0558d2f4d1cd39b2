"""Unchanged Hugging Face Trainer scripts under `disttrain run --local`, compared with undisturbed runs of torchrun."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from support.harness.local_run import (
    ONE_POD,
    OUT,
    SCRIPTS,
    LocalRun,
    assert_restored,
    build_environment,
    find_condition,
    reference_digests,
    with_fault,
)
from support.pretrained import download_vit

pytestmark = pytest.mark.torch

RECIPES = "hf_recipes.py"
MANY_FAILURES = {"budget": {"failures": 20}}


def list_restores(run: LocalRun) -> list[str]:
    """Return each resume that rank zero has logged, as in "memory 25" or "checkpoint 20"."""
    found = re.findall(r"resuming at step (\d+) from a snapshot|restored from step (\d+)", run.log)
    return [f"memory {memory}" if memory else f"checkpoint {stored}" for memory, stored in found]


def list_recoveries(status: dict) -> list[tuple[str, int, int]]:
    """Return the method, the restored step and the lost steps of each recovery that no failure has interrupted."""
    recoveries = [*status["recovery"].get("history", ()), status["recovery"]["last"]]
    return [(each["method"], each["restoredStep"], each["lostSteps"]) for each in recoveries if "method" in each]


def run_recipe(
    folder: Path,
    recipe: str,
    faults: str,
    *,
    repeated_steps: int,
    workers: int = 2,
    env=None,
    overlay=None,
    **spec,
):
    """Run a recipe with faults, check its result against plain torchrun, and return the run and the job's status."""
    command = ["python", SCRIPTS / RECIPES, "--output-dir", OUT, recipe]
    spec["recovery"] = MANY_FAILURES | spec.get("recovery", {})
    packages = {}
    if overlay:
        packages["PYTHONPATH"] = f"{ensure_overlay(overlay)}{os.pathsep}{build_environment()['PYTHONPATH']}"
    with LocalRun(folder, command, env={"FAULTS": faults, **packages, **(env or {})}, workers=workers, **spec) as run:
        status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    assert {path.name.removeprefix("killed-") for path in run.job_dir.glob("killed-*")} == set(faults.split())
    assert run.digests == reference_digests(
        RECIPES, recipe, ranks=workers * spec.get("processesPerWorker", 1), env=packages
    )
    assert_restored(run.job, repeated_steps=repeated_steps)
    return run, status


def test_repeated_steps_are_logged_evaluated_and_saved_once(tmp_path):
    """The digest covers `log_history`, the best model and what a callback does in `on_save`."""
    faults = "1:on_step_begin:7 0:on_prediction_step:12 1:on_save:16 pods:on_step_begin:23"
    run, _ = run_recipe(
        tmp_path,
        "evaluation",
        faults,
        snapshot_steps=5,
        checkpoint={"async": False},
        repeated_steps=2 + 2 + 0 + 3,
        **ONE_POD,
    )
    assert list_restores(run) == ["memory 5", "memory 10", "memory 16", "checkpoint 20"]
    assert re.findall(r"the script writes checkpoint-(\d+)", run.log) == ["4", "8", "12", "16", "20", "24"]
    assert {path.name for path in (run.job_dir / "out").iterdir()} == {"checkpoint-4", "checkpoint-24"}
    assert [step for step, _ in run.curves.logged["loss"]] == list(range(3, 25, 3))


def test_status_after_a_killed_rank(tmp_path):
    """The script names its own checkpoint-20, which is older than the snapshot."""
    with LocalRun(
        tmp_path,
        with_fault("kill", 1, 25, "hf_trainer.py", "--resume"),
        workers=2,
        env={"STEP_SECONDS": "0.1"},
        snapshot_steps=7,
    ) as run:
        status = run.wait()["status"]

    assert status["state"] == "Succeeded"
    assert run.digests == reference_digests("hf_trainer.py")
    assert run.condition("RecoveryExact")["status"] == "True"
    assert [event["reason"] for event in run.events] == [
        "Accepted",
        "Running",
        "Signal",
        "FromMemory",
        "WorkersFinished",
    ]
    assert len(status["conditions"]) == 6 and "warnings" not in status
    recovery, progress = status["recovery"]["last"], status["progress"]
    assert (recovery["source"], recovery["restoredStep"]) == ("memory", 21)
    assert recovery["method"] == "Memory" and recovery["recoverSeconds"] > 0
    assert (progress["step"], progress["totalSteps"], progress["epoch"]) == (40, 40, 2)
    assert progress["loss"] > 0
    assert progress["metrics"]["learning_rate"] > 0
    assert status["instrumentation"]["integration"] == "Trainer"
    checkpoint = status["checkpoint"]["lastCommitted"]
    assert checkpoint["step"] == 40
    files = {path.name for path in Path(checkpoint["path"]).iterdir()}
    assert {"manifest.json", "model.safetensors", "optimizer.pt", "rng_state_1.pth", "trainer_state.json"} <= files
    assert sorted(path.name for path in (run.job_dir / "out").iterdir()) == ["checkpoint-30", "checkpoint-40", "final"]
    assert [step for step, _ in run.curves.logged["loss"]] == list(range(5, 41, 5))
    assert {10, 40} <= {record.step for record in run.curves.checkpoints}


def test_each_call_resumes_from_its_own_state(tmp_path):
    run, status = run_recipe(
        tmp_path,
        "folds",
        "1:on_step_begin:5:fold-0 0:on_step_begin:5:phase-2",
        snapshot_steps=1,
        repeated_steps=0,
        **ONE_POD,
    )
    assert list_restores(run) == ["memory 5", "checkpoint 8", "checkpoint 8", "memory 5"]
    assert list_recoveries(status) == [("Memory", 5, 0)] * 2


@pytest.mark.release
@pytest.mark.parametrize("version", ["5.6", "5.19"])
def test_version_restarts_from_memory(tmp_path, version):
    faults = "0:on_substep_end:3 1:on_prediction_step:8"
    overlay = f"transformers-{version}"
    run, status = run_recipe(tmp_path, "evaluation", faults, overlay=overlay, snapshot_steps=1, repeated_steps=0)
    assert list_restores(run) == ["memory 3", "memory 8"]
    assert (status["recovery"]["last"]["method"], status["recovery"]["last"]["lostSteps"]) == ("Memory", 0)


@pytest.mark.release
def test_old_version_recovers_anywhere_in_the_loop(tmp_path):
    faults = "0:on_substep_end:3 2:on_prediction_step:8 1:on_epoch_end:10 0:on_optimizer_step:13 1:on_log:20"
    run, status = run_recipe(
        tmp_path,
        "evaluation",
        faults,
        workers=1,
        processesPerWorker=3,
        overlay="transformers-4.57",
        snapshot_steps=1,
        repeated_steps=0,
    )
    assert list_restores(run) == [f"memory {step}" for step in (3, 8, 10, 13, 20)]
    assert "message" not in status["instrumentation"]


@pytest.mark.release
def test_old_version_resumes_a_stream_and_its_result(tmp_path):
    faults = "0:on_step_begin:9 1:on_optimizer_step:17 1:on_train_end:18"
    run, _ = run_recipe(tmp_path, "adapter", faults, overlay="transformers-4.57", snapshot_steps=1, repeated_steps=0)
    assert list_restores(run) == ["memory 9", "memory 17", "memory 18"]


@pytest.mark.release
def test_pretrained_vit_resumes_exactly(tmp_path):
    model = f"--model={download_vit()}"
    with LocalRun(
        tmp_path, ["python", SCRIPTS / "hf_vit.py", model], workers=2, env={"PAUSE": "0.3"}, snapshot_steps=1
    ) as run:
        run.wait_for_log("2 steps are done")
        run.kill_worker(0, 1, number=signal.SIGTERM)
        job = run.wait()
    assert list_restores(run)[-1].startswith("checkpoint")
    # The stop makes two more steps only if this large save has left time for them.
    assert find_condition(job, "RecoveryExact")["reason"] in ("ChecksPassed", "NoRepeatedSteps")
    assert run.digests == reference_digests("hf_vit.py", model)


@pytest.mark.release
def test_loss_keeps_its_ddp_wrapper(tmp_path):
    faults = "1:on_step_begin:3 pods:on_step_begin:7"
    run, _ = run_recipe(
        tmp_path,
        "embeddings",
        faults,
        overlay="libraries",
        env={"STEP_SECONDS": "0.2"},
        snapshot_steps=1,
        repeated_steps=3,
    )
    assert list_restores(run) == ["memory 3", "checkpoint 4"]


def test_smaller_group_continues_from_memory(tmp_path):
    command = ["python", SCRIPTS / RECIPES, "--output-dir", OUT, "samples"]
    elastic = {"minWorkers": 1, "maxWorkers": 2}
    with LocalRun(tmp_path, command, workers=2, elastic=elastic, env={"STEP_SECONDS": "1"}, snapshot_steps=1) as run:
        run.wait_until(lambda: run.log.count("samples of epoch 0") >= 6)
        run.kill_worker(0)
        status = run.wait()["status"]

    method, _, lost_steps = list_recoveries(status)[0]
    assert (status["state"], method) == ("Succeeded", "Memory")
    assert lost_steps <= 1
    assert "the global batch stays at 8 samples, with a world size of 1 and a gradient accumulation of 2" in run.log
    assert status["instrumentation"]["workerCounts"] == [1, 2]
    assert (run.condition("RecoveryExact")["reason"], status["progress"]["step"]) == ("Resized", 12)
    for epoch in range(2):
        batches = re.findall(rf"samples of epoch {epoch}: \[(.*)\]", run.log)
        assert {int(index) for batch in batches for index in batch.split(",")} == set(range(48))


EVALUATES_FIRST = """
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(0, 8, (16, 4))]
model = GPT2LMHeadModel(GPT2Config(vocab_size=8, n_positions=4, n_embd=8, n_layer=1, n_head=1))
trainer = Trainer(model, TrainingArguments("out", max_steps=2, use_cpu=True), train_dataset=rows, eval_dataset=rows)
trainer.evaluate()
trainer.train()
"""


def test_trainer_without_ddp_fails_once(tmp_path):
    (tmp_path / "train.py").write_text(EVALUATES_FIRST)
    with LocalRun(tmp_path, ["python", "train.py"], snapshot_steps=1, **ONE_POD) as run:
        job = run.wait()
    failed = find_condition(job, "Failed")
    assert (failed["reason"], job["status"]["incarnation"]) == ("LaunchError", 1)
    assert "eval_on_start" in failed["message"]
