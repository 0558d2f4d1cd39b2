"""Runs examples/fsdp, which fine-tunes a pretrained language model, on the cluster."""

from __future__ import annotations

import hashlib
import shutil

import pytest

from dev.access import REPOSITORY, environment, image
from support.harness.project import Project
from support.pretrained import download_distilgpt2

pytestmark = [pytest.mark.cluster, pytest.mark.more, pytest.mark.timeout(1200)]

PAUSE = """
    import time
    from transformers import TrainerCallback

    class Pause(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step == 4 and args.process_index == 1 and not os.path.exists("paused"):
                Path("paused").touch()
                print("paused with", list(Path("/checkpoints").rglob("*.distcp")), flush=True)
                time.sleep(600)

    trainer.add_callback(Pause())
"""
"""Holds the job after a known step."""


def test_deleted_pod_recovers_from_memory_and_exports_undisturbed_weights(project: Project) -> None:
    cluster = project.cluster
    for name in ("fsdp", "text"):
        shutil.copytree(REPOSITORY / "examples" / name, project.directory / name)
    shutil.copytree(download_distilgpt2(), project.directory / "model")
    before, call, after = (project.directory / "fsdp/train.py").read_text().partition("    trainer.train()")
    (project.directory / "fsdp/pausing.py").write_text(before + PAUSE + call + after)
    options = ["--workers=2", "--max-upload-size=500Mi", "--checkpoint-every-steps=100"]
    options += ["--snapshot-every-steps=3", "--image", image("stock", environment()), "--", "python"]
    arguments = ["--model=model", "--steps=6"]

    with project.start("run", "--name=disturbed", *options, "fsdp/pausing.py", *arguments) as process:
        train = cluster.job("disturbed")
        # Without a checkpoint on the volume, a restored step can only come from memory.
        assert project.wait_for(process, r"paused with (.*)\n")[1] == "[]"
        cluster.kubectl("delete", "pod", "disturbed-1", "--force", "--grace-period=0")
        assert process.wait(500) == 0, project.output
    recovery = train.status["recovery"]["last"]
    assert (recovery["method"], recovery["source"]) == ("Memory", "memory"), project.output
    assert recovery["restoredStep"] == 3
    assert recovery["restoredStep"] + recovery["lostSteps"] == 4
    assert train.condition("RecoveryExact")["reason"] == "NoRepeatedSteps"

    exported = project.directory.parent / "exported"
    project.run("export", "disturbed", str(exported))
    from transformers import pipeline

    generator = pipeline("text-generation", str(exported))
    assert generator.tokenizer.tokenize("Alice") == ["Alice"]
    digest = hashlib.sha256()
    for parameter in generator.model.parameters():
        digest.update(parameter.detach().numpy())
    undisturbed = project.run("run", *options, "fsdp/train.py", *arguments)
    assert f"FSDPGPT2LMHeadModel, final weights {digest.hexdigest()[:16]}" in undisturbed
