"""The task of `lora_bytes`. It uses only what every version of `Task` offers."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from torch.utils.data import TensorDataset
from transformers import GPT2Config, GPT2LMHeadModel

from disttrain_runtime.task import Task


def compute_loss(outputs: Any, targets: Tensor) -> Tensor:
    """Return the cross-entropy of the next token."""
    return nn.functional.cross_entropy(outputs.logits[:, :-1].flatten(0, 1), targets[:, 1:].flatten())


def build(steps: int, layers: int) -> Task:
    """Build distilgpt2, which is GPT-2 with six layers, with adapters of rank 4. Random weights have the same size."""
    base = GPT2LMHeadModel(GPT2Config(n_layer=layers, use_cache=False))
    model = get_peft_model(base, LoraConfig(r=4, target_modules=["c_attn"], fan_in_fan_out=True, task_type="CAUSAL_LM"))
    tokens = torch.randint(base.config.vocab_size, (16, 8))
    return Task(
        model=model, train_data=TensorDataset(tokens, tokens), loss=compute_loss,
        optimizer=partial(torch.optim.AdamW, lr=1e-4), batch_size=2, steps=steps,
    )  # fmt: skip
