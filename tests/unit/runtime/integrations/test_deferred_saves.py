"""The files that a trainer leaves to the thread of a checkpoint are those that transformers and peft load."""

from types import SimpleNamespace

import pytest

pytest.importorskip("transformers")

import peft
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

from disttrain_runtime.checkpoint import deferred_files
from disttrain_runtime.integrations.transformers.deferred_saves import defer_large_files
from disttrain_runtime.recovery.saving.save import write_directly
from disttrain_runtime.recovery.snapshots.saved import SavedSnapshot
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.serialization.packed import FlatState, PackedState

pytestmark = pytest.mark.torch


class UploadingTrainer(Trainer):
    def _save(self, *args, **kwargs):
        super()._save(*args, **kwargs)


def build_model():
    torch.manual_seed(0)
    return GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=8, n_embd=16, n_layer=1, n_head=2))


def save(folder, model, monkeypatch, kind=Trainer):
    """Save the model, change it before the deferred files are written, and return their names."""
    monkeypatch.setattr(deferred_files, "MIN_DEFERRED_BYTES", 1)
    monkeypatch.setattr(deferred_files, "MAX_COPIED_BYTES", 0)
    trainer = kind(model, TrainingArguments(folder, use_cpu=True, report_to=[]))
    state, file = FlatState({"state": model.state_dict()}), StateFile()
    file.write(PackedState(state))
    deferred = deferred_files.DeferredFiles(SavedSnapshot([file], None).open_source(state, lambda: False))
    with defer_large_files(trainer, SimpleNamespace(path=folder, deferred=deferred)):
        trainer.save_model(str(folder / "checkpoint-0"))
        trainer.save_model(str(folder / "elsewhere"))
    for parameter in model.parameters():
        parameter.data.add_(1)
    assert not any((folder / "checkpoint-0" / name).exists() for name in deferred.files)
    write_directly(folder / "checkpoint-0", deferred.files)
    return list(deferred.files)


def test_pretrained_model_is_loaded(tmp_path, monkeypatch):
    assert save(tmp_path, build_model(), monkeypatch) == ["model.safetensors"]
    loaded = GPT2LMHeadModel.from_pretrained(tmp_path / "checkpoint-0")
    torch.testing.assert_close(loaded.state_dict(), build_model().state_dict(), rtol=0, atol=0)
    assert (tmp_path / "elsewhere/model.safetensors").exists()


def test_adapter_is_loaded(tmp_path, monkeypatch):
    config = peft.LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True, init_lora_weights=False)
    model = peft.get_peft_model(build_model(), config)
    expected = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    assert save(tmp_path, model, monkeypatch) == ["adapter_model.safetensors"]
    loaded = peft.PeftModel.from_pretrained(build_model(), tmp_path / "checkpoint-0")
    torch.testing.assert_close(loaded.state_dict(), expected, rtol=0, atol=0)


def test_save_method_of_the_script_gets_its_files_at_once(tmp_path, monkeypatch):
    assert not save(tmp_path, build_model(), monkeypatch, UploadingTrainer)
    assert (tmp_path / "checkpoint-0/model.safetensors").exists()
