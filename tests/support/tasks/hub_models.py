"""Seven architectures of the Hugging Face Hub, unchanged but shrunken, as tasks. Nothing is downloaded.

Dropout is off, so the result does not depend on the number of ranks. Texts are padded to different degrees.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import transformers
from torch import Tensor, nn

from disttrain_runtime.task import Task

WORDS, LENGTH, SAMPLES, CLASSES = 96, 16, 44, 5
STEPS = 6
"""One epoch, whose last batch has four samples instead of eight."""
IGNORED = -100
_MEL_BINS, _FRAMES, _PIXELS = 8, 24, 16

Sample = dict[str, Tensor]


def make_llama(**changes: Any) -> nn.Module:
    """Make a Llama with tied embeddings and grouped-query attention."""
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 4, "num_key_value_heads": 2}
    settings = {"vocab_size": WORDS, "num_hidden_layers": 2, "tie_word_embeddings": True, **sizes}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**settings | changes))


def make_gpt2(**changes: Any) -> nn.Module:
    sizes = {"vocab_size": WORDS, "n_positions": LENGTH, "n_embd": 32, "n_layer": 2, "n_head": 4}
    settings = {"bos_token_id": 1, "eos_token_id": 2, "resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0, **sizes}
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(**settings | changes))


def make_t5(**changes: Any) -> nn.Module:
    sizes = {"vocab_size": WORDS, "d_model": 32, "d_kv": 8, "d_ff": 64, "num_layers": 2, "num_heads": 4}
    settings = {"decoder_start_token_id": 0, "dropout_rate": 0.0, **sizes}
    return transformers.T5ForConditionalGeneration(transformers.T5Config(**settings | changes))


def make_whisper(**changes: Any) -> nn.Module:
    sizes = {"vocab_size": WORDS, "num_mel_bins": _MEL_BINS, "d_model": 32}
    for side in ("encoder", "decoder"):
        sizes |= {f"{side}_layers": 2, f"{side}_attention_heads": 4, f"{side}_ffn_dim": 64}
    positions = {"max_source_positions": _FRAMES // 2, "max_target_positions": LENGTH}
    tokens = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2, "decoder_start_token_id": 1}
    settings = {"begin_suppress_tokens": None, **sizes, **positions, **tokens}
    return transformers.WhisperForConditionalGeneration(transformers.WhisperConfig(**settings | changes))


def make_vit(**changes: Any) -> nn.Module:
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
    settings = {"image_size": _PIXELS, "patch_size": 4, "num_labels": CLASSES, **sizes}
    return transformers.ViTForImageClassification(transformers.ViTConfig(**settings | changes))


def make_resnet(**changes: Any) -> nn.Module:
    settings = {"embedding_size": 8, "hidden_sizes": [8, 16], "depths": [1, 1], "layer_type": "basic"}
    return transformers.ResNetForImageClassification(
        transformers.ResNetConfig(**settings | {"num_labels": CLASSES} | changes)
    )


def make_lora(**changes: Any) -> nn.Module:
    return add_lora(make_llama(**changes))


def add_lora(llama: nn.Module) -> nn.Module:
    """Add adapters. They do not start at zero, so both matrices have a gradient at once."""
    from peft import LoraConfig, get_peft_model

    adapter = LoraConfig(r=4, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM", init_lora_weights=False)
    return get_peft_model(llama, adapter)


def make_text(generator: torch.Generator) -> Sample:
    ids = torch.randint(3, WORDS, (LENGTH,), generator=generator)
    mask = torch.arange(LENGTH) < torch.randint(3, LENGTH + 1, (), generator=generator)
    return {"input_ids": ids * mask, "attention_mask": mask.long(), "labels": ids.masked_fill(~mask, IGNORED)}


def is_label(labels: Tensor) -> Tensor:
    """Return the `Task.weight` of a masked language model, which has no convention."""
    return labels != IGNORED


def make_translation(generator: torch.Generator) -> Sample:
    return make_text(generator) | {"labels": make_text(generator)["labels"]}


def make_speech(generator: torch.Generator) -> Sample:
    features = torch.randn(_MEL_BINS, _FRAMES, generator=generator)
    return {"input_features": features, "labels": make_text(generator)["labels"]}


def make_image(generator: torch.Generator, size: int = _PIXELS) -> Sample:
    pixels = torch.randn(3, size, size, generator=generator)
    return {"pixel_values": pixels, "labels": torch.randint(CLASSES, (), generator=generator)}


MODELS: dict[str, tuple[Callable[..., nn.Module], Callable[[torch.Generator], Sample]]] = {
    "llama": (make_llama, make_text),
    "gpt2": (make_gpt2, make_text),
    "t5": (make_t5, make_translation),
    "whisper": (make_whisper, make_speech),
    "vit": (make_vit, make_image),
    "resnet": (make_resnet, make_image),
    "lora": (make_lora, make_text),
}


def make_model(name: str, **changes: Any) -> nn.Module:
    """Make a model with fixed weights. `changes` replace values of its configuration."""
    torch.manual_seed(3)
    return MODELS[name][0](**changes)


def make_samples(name: str, count: int = SAMPLES, seed: int = 1) -> list[Sample]:
    generator = torch.Generator().manual_seed(seed)
    return [MODELS[name][1](generator) for _ in range(count)]


def make_task(name: str, **fields: Any) -> Task:
    """Make the task of a model with nothing but the required fields. `fields` replace or add fields."""
    model = fields.pop("model") if "model" in fields else make_model(name)
    optimizer = partial(torch.optim.SGD, lr=0.05, momentum=0.9)
    required = {"train_data": make_samples(name), "optimizer": optimizer, "batch_size": 8, "steps": STEPS}
    return Task(model=model, **required | fields)


def build(name: str) -> Task:
    """Build the task of a model, as the entrypoint of a job."""
    return make_task(name)
