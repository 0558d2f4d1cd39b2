"""Tasks whose models have a configuration from the Hugging Face Hub, and are loaded with `from_pretrained`.

Only the sizes and the random layers are changed. The weights are new, because the hub's weights have other shapes.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers
import transformers.modeling_utils

from disttrain_runtime.task import Task, TaskEvent
from support.tasks import hub_models
from support.tasks.hub_models import CLASSES, LENGTH, SAMPLES, STEPS, WORDS, Sample

KILL_STEP = 5


@dataclass(frozen=True)
class Model:
    """A model of the hub, with the changes to its configuration."""

    name: str
    auto_class: str
    changes: Mapping[str, Any]
    make_sample: Callable[[torch.Generator], Sample]
    has_lora: bool = False


def _make_labeled_text(generator: torch.Generator) -> Sample:
    return hub_models.make_text(generator) | {"labels": torch.randint(CLASSES, (), generator=generator)}


def _make_waveform(generator: torch.Generator) -> Sample:
    labels = hub_models.make_text(generator)["labels"][:5]
    return {"input_values": torch.randn(4000, generator=generator), "labels": labels}


_LAYERS = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
_TOKENS = {"vocab_size": WORDS, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
_LLAMA = (
    "HuggingFaceTB/SmolLM2-135M-Instruct",
    "AutoModelForCausalLM",
    {**_LAYERS, **_TOKENS, "num_key_value_heads": 2, "head_dim": 8},
    hub_models.make_text,
)
_WHISPER = {
    "num_mel_bins": 8, "d_model": 24, "encoder_layers": 2, "decoder_layers": 2, "encoder_ffn_dim": 64,
    "decoder_ffn_dim": 64, "max_source_positions": 12, "max_target_positions": LENGTH, "decoder_start_token_id": 1,
}  # fmt: skip
MODELS = {
    "ViT": Model(
        "google/vit-base-patch16-224",
        "AutoModelForImageClassification",
        {**_LAYERS, "image_size": 16, "patch_size": 4, "num_labels": CLASSES},
        hub_models.make_image,
    ),
    "ResNet": Model(
        "microsoft/resnet-50",
        "AutoModelForImageClassification",
        {"embedding_size": 8, "hidden_sizes": [16, 16, 32, 32], "depths": [1] * 4, "num_labels": CLASSES},
        partial(hub_models.make_image, size=96),
    ),
    "BERT": Model(
        "google-bert/bert-base-uncased",
        "AutoModelForSequenceClassification",
        {**_LAYERS, "vocab_size": WORDS, "num_labels": CLASSES},
        _make_labeled_text,
    ),
    "Llama": Model(*_LLAMA),
    "Whisper": Model("openai/whisper-tiny", "AutoModelForSpeechSeq2Seq", _WHISPER | _TOKENS, hub_models.make_speech),
    "wav2vec2": Model(
        "facebook/wav2vec2-base-960h",
        "AutoModelForCTC",
        # The hub's configuration sums the loss, which is refused with the advice to make this change.
        {**_LAYERS, **_TOKENS, "conv_dim": [16] * 7, "mask_time_prob": 0.0, "ctc_loss_reduction": "mean"},
        _make_waveform,
    ),
    "Llama with LoRA": Model(*_LLAMA, has_lora=True),
    "GPT-2": Model(
        "distilbert/distilgpt2",
        "AutoModelForCausalLM",
        {**_TOKENS, "n_positions": LENGTH, "n_embd": 32, "n_layer": 2, "n_head": 4},
        hub_models.make_text,
    ),
    "T5": Model(
        "google-t5/t5-small",
        "AutoModelForSeq2SeqLM",
        {"vocab_size": WORDS, "d_model": 32, "d_kv": 4, "d_ff": 64, "num_layers": 2, "num_decoder_layers": 2},
        hub_models.make_translation,
    ),
}


def save_model(row: str, folder: Path) -> None:
    """Download the configuration of a model, and save a small model without dropout."""
    model = MODELS[row]
    config = transformers.AutoConfig.from_pretrained(model.name, **model.changes)
    config.update({key: 0.0 for key, value in config.to_dict().items() if "drop" in key and isinstance(value, float)})
    torch.manual_seed(3)
    getattr(transformers, model.auto_class).from_config(config, dtype=torch.float32).save_pretrained(folder)


def _kill_once(marker: Path, event: TaskEvent) -> None:
    if event.step == KILL_STEP and dist.get_rank() == 1 and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def build(row: str, folder: str) -> Task:
    """Build the task of a saved model. Its second rank is killed once."""
    model = getattr(transformers, MODELS[row].auto_class).from_pretrained(folder)
    if MODELS[row].has_lora:
        model = hub_models.add_lora(model)
    generator = torch.Generator().manual_seed(1)
    return Task(
        model=model,
        train_data=[MODELS[row].make_sample(generator) for _ in range(SAMPLES)],
        optimizer=partial(torch.optim.SGD, lr=0.02, momentum=0.9),
        batch_size=8,
        steps=STEPS,
        on_step=partial(_kill_once, Path(folder).with_name("killed")),
    )
