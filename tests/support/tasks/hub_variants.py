"""Tasks with hub models that skip layers, read their key-value cache in training, use a stream or generate."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
import transformers
from torch.utils.data import IterableDataset

from disttrain_runtime.task import Task
from disttrain_runtime.task.rng import permutation
from support.tasks.hub_models import IGNORED, make_model, make_samples, make_task


def build_with_layer_drop(name: str) -> Task:
    """Build wav2vec2 with the library's default dropout and layer drop. `name` is "sgd" or "adamw"."""
    sizes = {"hidden_size": 32, "num_hidden_layers": 3, "num_attention_heads": 4, "intermediate_size": 64}
    encoder = {"conv_dim": (16, 16), "conv_stride": (5, 2), "conv_kernel": (10, 3), "classifier_proj_size": 16}
    positions = {"num_conv_pos_embeddings": 8, "num_conv_pos_embedding_groups": 2}
    model = transformers.Wav2Vec2ForSequenceClassification(transformers.Wav2Vec2Config(**sizes, **encoder, **positions))
    return Task(
        model=model,
        train_data=[({"input_values": torch.randn(400), "labels": torch.tensor(i % 2)}, i % 2) for i in range(64)],
        loss=lambda outputs, _: outputs.loss,
        optimizer=partial(torch.optim.SGD, lr=0.01) if name == "sgd" else partial(torch.optim.AdamW, eps=1e-3),
        batch_size=8,
        steps=20,
    )


def build_with_prefix(name: str) -> Task:
    """Build prefix tuning, whose trained parameters reach the model only through the key-value cache."""
    from peft import PrefixTuningConfig, get_peft_model

    prefix = PrefixTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3)
    model = get_peft_model(make_model(name), prefix)
    return make_task(name, model=model, weight=lambda labels: labels[:, 1:] != IGNORED)


class _OrderedStream(IterableDataset[Any]):
    """Yields the samples in the order of the first epoch. Only the reference reads them by index."""

    def __init__(self, samples: list[Any]) -> None:
        self._samples = samples

    def __len__(self) -> int:
        return len(self._samples)

    def __getitem__(self, index: int) -> Any:
        return self._samples[index]

    def __iter__(self) -> Iterator[Any]:
        return (self._samples[index] for index in permutation(0, 0, len(self)).tolist())


def build_with_stream(name: str) -> Task:
    return make_task(name, train_data=_OrderedStream(make_samples(name)), steps=None, epochs=1)


def build_with_generation() -> Task:
    model = make_model("llama")
    generate = partial(model.generate, torch.tensor([[3, 4]]), max_new_tokens=2)
    return make_task("llama", model=model, eval_data=make_samples("llama", 4), on_evaluation=lambda _: generate())
