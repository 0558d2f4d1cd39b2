"""The Trainer's own loader restores every weight with the additions of `transformers.weights`."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from disttrain_runtime.errors import InexactRecoveryError
from disttrain_runtime.serialization.digests import digest_state

pytestmark = pytest.mark.torch

SIZES = {"hidden_size": 8, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
TEXT = {**SIZES, "vocab_size": 16, "num_key_value_heads": 2}
VISION = {**SIZES, "image_size": 8, "patch_size": 4}


def build_model(kind):
    import transformers as hf

    if kind == "renamed":
        model = hf.ViTForImageClassification(hf.ViTConfig(**VISION)).bfloat16()
        model.classifier = nn.Sequential(nn.Linear(8, 3))
        return model
    if kind == "fused":
        return hf.MixtralForCausalLM(hf.MixtralConfig(**TEXT, num_local_experts=12, tie_word_embeddings=True))
    config = hf.LlavaConfig(vision_config=hf.CLIPVisionConfig(**VISION), text_config=hf.LlamaConfig(**TEXT))
    return hf.LlavaForConditionalGeneration(config)


def load(model, folder):
    """Load a checkpoint as a resume does, and return the trainable parameters that it lacks."""
    from transformers import Trainer, TrainingArguments

    from disttrain_runtime.integrations.transformers import weights

    trainer = Trainer(model, TrainingArguments(str(folder), use_cpu=True, report_to=[]))
    with weights.convert_loaded_weights(model, folder) as names:
        trainer._load_from_checkpoint(str(folder))
    names.accepted |= weights.load_omitted_weights(model, folder)
    return names.find_missing(model, folder)


@pytest.mark.parametrize("shard_size", [2000, "1GB"])
@pytest.mark.parametrize("kind", ["fused", "renamed", "nested"])
def test_converted_weights_are_loaded(tmp_path, kind, shard_size):
    saved = build_model(kind)
    saved.save_pretrained(tmp_path, max_shard_size=shard_size)
    model = build_model(kind)
    assert load(model, tmp_path) == []
    assert digest_state(model.state_dict()) == digest_state(saved.state_dict())


def test_skipped_weights_are_refused(tmp_path):
    model = build_model("renamed")
    model.save_pretrained(tmp_path)
    model.classifier = nn.Linear(8, 3)
    with pytest.raises(InexactRecoveryError, match=r"did not load classifier.weight.*has classifier.0.bias"):
        load(model, tmp_path)


def test_plain_module_may_omit_frozen_weight(tmp_path):
    model = nn.Linear(2, 1)
    model.weight.requires_grad_(False)
    save_file({"bias": torch.tensor([3.0])}, tmp_path / "model.safetensors")
    assert (load(model, tmp_path), model.bias.tolist()) == ([], [3.0])


def test_weight_that_was_pruned_for_saving_is_loaded_whole(tmp_path):
    from disttrain_runtime.integrations.transformers.weights import OMITTED_WEIGHTS_FILE

    model = nn.Linear(2, 1, bias=False)
    save_file({"weight": torch.tensor([[1.0]])}, tmp_path / "model.safetensors")
    save_file({"weight": torch.tensor([[1.0, 2.0]])}, tmp_path / OMITTED_WEIGHTS_FILE)
    assert (load(model, tmp_path), model.weight.tolist()) == ([], [[1.0, 2.0]])


def test_best_model_is_compared_with_its_record(tmp_path):
    from disttrain_runtime.integrations.transformers.best_model import compare_best_model, record_best_model

    model = nn.Linear(2, 2)
    assert compare_best_model(model, tmp_path) is None
    record_best_model(model, tmp_path)
    model.bias.data += 1
    assert compare_best_model(model, tmp_path) == ["bias"]


@pytest.mark.slow
def test_adapter_keeps_random_and_trained_base_weights(tmp_path):
    import peft
    from transformers import BertConfig, BertForSequenceClassification, BertModel

    from disttrain_runtime.integrations.transformers import weights

    def adapt():
        base = BertForSequenceClassification.from_pretrained(tmp_path / "base")
        model = peft.get_peft_model(base, peft.LoraConfig(target_modules=["query"], task_type="SEQ_CLS"))
        base.bert.embeddings.LayerNorm.bias.requires_grad_().data.normal_()
        return model

    BertModel(BertConfig(**SIZES, vocab_size=16), add_pooling_layer=False).save_pretrained(tmp_path / "base")
    saved = adapt()
    saved.save_pretrained(tmp_path)
    model = adapt()
    assert load(model, tmp_path) == ["base_model.model.bert.embeddings.LayerNorm.bias"]
    weights.save_omitted_weights(saved, torch.optim.SGD(saved.parameters()), tmp_path)
    assert load(model, tmp_path) == []
    assert digest_state(model.state_dict()) == digest_state(saved.state_dict())
    assert not any("word_embeddings" in name for name in weights.load_omitted_weights(model, tmp_path))
