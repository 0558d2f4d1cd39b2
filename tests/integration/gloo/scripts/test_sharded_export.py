"""Tests that `from_pretrained` gets the trained weights from the export of a Trainer with FSDP2 or ZeRO."""

from __future__ import annotations

import hashlib
import json
import os
from pathlib import Path

import pytest

from dev.overlays import ensure_overlay
from disttrain.sdk.errors import PickleNotAllowed
from disttrain.sdk.export import FolderSource, export_model
from disttrain_contract.checkpoint_files import digest_manifest
from disttrain_contract.export import JOINED_WEIGHTS
from support.harness.local_run import with_fault
from support.harness.script_job import ScriptJob
from support.job_files import read_files

pytestmark = pytest.mark.torch


def remove_joined_weights(checkpoint: Path) -> None:
    """Make the checkpoint look like that of a large model."""
    (checkpoint / JOINED_WEIGHTS).unlink()
    manifest = json.loads((checkpoint / "manifest.json").read_bytes())
    del manifest["digest"]
    manifest["files"] = [file for file in manifest["files"] if file["name"] != JOINED_WEIGHTS]
    (checkpoint / "manifest.json").write_text(json.dumps(manifest | {"digest": digest_manifest(manifest)}))


@pytest.mark.parametrize(
    ("sharding", "kind", "is_joined"),
    [
        ("zero3", "tied", True),
        ("fsdp-sharded", "lora", True),
        ("fsdp-full", "tied", False),
    ],
)
def test_export_has_the_trained_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sharding: str, kind: str, is_joined: bool
) -> None:
    from peft import PeftModel
    from tokenizers import Tokenizer, models
    from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

    is_zero = sharding.startswith("zero")
    words = Tokenizer(models.WordLevel({"pad": 0, "word": 1}, unk_token="pad"))
    PreTrainedTokenizerFast(tokenizer_object=words, pad_token="pad").save_pretrained(tmp_path / "tokenizer")
    options = {"tied": ["--tied"], "lora": [f"--lora={tmp_path / 'base'}"]}[kind]
    command = with_fault(
        "none", 0, 0, "sharded_trainer.py", sharding, f"--tokenizer={tmp_path / 'tokenizer'}", *options
    )
    job = ScriptJob(tmp_path, command, framework="deepspeed" if is_zero else "trainer").run()
    assert f"wrapper={'DeepSpeedEngine' if is_zero else 'FSDP'}" in job.log

    source = FolderSource(job.job_dir)
    result = export_model(source, tmp_path / "model")
    assert {Path(name).suffix for name in result.files} <= {".json", ".safetensors", ".md"}, result.files
    assert AutoTokenizer.from_pretrained(result.path).get_vocab()["word"] == 1
    if kind == "lora":
        model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(tmp_path / "base"), result.path)
    else:
        model = AutoModelForCausalLM.from_pretrained(result.path)
        assert model.lm_head.weight is model.model.embed_tokens.weight
        assert model.config.architectures == ["LlamaForCausalLM"]
        assert "generation_config.json" in result.files
    digest = hashlib.sha256(b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters()))
    assert f"digest={digest.hexdigest()[:16]}" in job.log
    if not is_joined:
        return

    checkpoint = Path(result.source)
    remove_joined_weights(checkpoint)
    (checkpoint / "zero_to_fp32.py").unlink(missing_ok=True)
    if is_zero:
        overlay = str(ensure_overlay("deepspeed"))
        monkeypatch.setenv("PYTHONPATH", overlay, prepend=os.pathsep)
        monkeypatch.syspath_prepend(overlay)
    for step in (15, 20):  # The script has saved the first, and the runtime the second.
        with pytest.raises(PickleNotAllowed):
            export_model(source, tmp_path / "converted", step=step)
    assert read_files(export_model(source, tmp_path / "converted", allow_pickle=True).path) == read_files(result.path)
