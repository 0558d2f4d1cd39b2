"""Variants of the shrunken hub models that matter to a pipeline."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from disttrain_runtime.task import Task, get_model_loss
from support.tasks.basic import StepHook, wait_at_gate
from support.tasks.hub_models import IGNORED, WORDS, Sample, make_model, make_samples, make_task


def build(name: str, **changes: Any) -> Task:
    """Build the task of a model with changes to its configuration. The last batch has three samples."""
    data = {"train_data": make_samples(name, 19), "eval_data": make_samples(name, 5, seed=2)}
    return make_task(name, model=make_model(name, **changes), steps=4, **data)


def build_pairs() -> Task:
    """Build a Llama whose samples are pairs, and whose task takes the loss from the outputs."""
    pairs = [(sample, sample["labels"]) for sample in make_samples("llama")]
    return make_task("llama", train_data=pairs, loss=lambda outputs, _: outputs.loss)


def build_resnet() -> Task:
    return make_task("resnet", steps=2)


def build_unpadded() -> Task:
    """Build a Llama whose batches are padded to their longest sample, so that the shapes change."""
    samples = [{key: row[: int(s["attention_mask"].sum())] for key, row in s.items()} for s in make_samples("llama")]
    return make_task("llama", train_data=samples, collate=_pad_samples, batch_size=3)


def _pad_samples(samples: list[Sample]) -> Sample:
    padding = {"input_ids": 0, "attention_mask": 0, "labels": IGNORED}
    return {key: pad_sequence([sample[key] for sample in samples], True, value) for key, value in padding.items()}


def build_checkpointed() -> Task:
    """Build a Llama with the activation checkpointing of transformers."""
    model: Any = make_model("llama")
    model.activation_checkpointing_enable()
    return make_task("llama", model=model)


def build_family(model_type: str, **changes: Any) -> Task:
    """Build a causal language model of another family."""
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 4, "num_hidden_layers": 2}
    tokens = {"vocab_size": WORDS, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
    torch.manual_seed(3)
    config = transformers.AutoConfig.for_model(model_type, **sizes | tokens | changes)
    model: nn.Module = transformers.AutoModelForCausalLM.from_config(config)
    return make_task("llama", model=model, steps=2)


def build_job(gate_dir: Path | None = None, rank: int = 1, trigger_steps: list[int] = []) -> Task:  # noqa: B006
    """Build a GPT-2 with dropout and AdamW, as the entrypoint of a job that can be paused."""
    loss = get_model_loss
    if gate_dir is not None:
        loss = StepHook(loss, rank, trigger_steps, partial(wait_at_gate, gate_dir))
    model = make_model("gpt2", resid_pdrop=0.1, embd_pdrop=0.1, attn_pdrop=0.1)
    return make_task("gpt2", model=model, loss=loss, optimizer=partial(torch.optim.AdamW, lr=0.01), steps=12)
