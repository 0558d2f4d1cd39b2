"""Runs examples/fsdp, with the tokenizer of its pretrained model and one narrow layer in place of the weights."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from disttrain.sdk.export import FolderSource, export_model
from support.harness.local_run import ONE_POD, ROOT, LocalRun, assert_restored, run_reference, with_fault
from support.pretrained import download_distilgpt2_tokenizer

pytestmark = pytest.mark.torch

SCRIPT = ROOT / "examples/fsdp/train.py"


def test_killed_rank_recovers_and_export_has_undisturbed_weights(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Config, GPT2LMHeadModel, set_seed

    set_seed(0)
    GPT2LMHeadModel(GPT2Config(n_positions=64, n_embd=8, n_layer=1, n_head=1)).save_pretrained(tmp_path / "model")
    AutoTokenizer.from_pretrained(download_distilgpt2_tokenizer()).save_pretrained(tmp_path / "model")
    arguments = (f"--model={tmp_path / 'model'}", "--steps=8")
    with LocalRun(tmp_path, with_fault("kill", 1, 7, SCRIPT, *arguments), snapshot_steps=4, **ONE_POD) as run:
        job = run.wait()

    last = job["status"]["recovery"]["last"]
    assert (job["status"]["state"], last["source"], last["restoredStep"]) == ("Succeeded", "memory", 4)
    assert_restored(job, repeated_steps=2)
    exported = export_model(FolderSource(run.job_dir), tmp_path / "exported").path
    assert AutoTokenizer.from_pretrained(exported).tokenize("Alice") == ["Alice"]
    digest = hashlib.sha256()
    for parameter in AutoModelForCausalLM.from_pretrained(exported).parameters():
        digest.update(parameter.detach().numpy())
    assert f"FSDPGPT2LMHeadModel, final weights {digest.hexdigest()[:16]}" in run_reference(SCRIPT, *arguments)
