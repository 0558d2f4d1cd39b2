"""Fine-tune all weights of a pretrained GPT-2 on Alice in Wonderland, without any worker holding the whole model.

The model is built on the meta device, where it takes no memory. The runtime partitions it as the job says, and each
rank then reads only its part of the pretrained safetensors files.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from disttrain_runtime.task import Task

TEXT_FILE = Path(__file__).resolve().parents[1] / "text" / "alice.txt"
SEQUENCE_LENGTH = 64
EVALUATION_SEQUENCES = 16


def load_data(tokenizer: Any) -> list[dict[str, Tensor]]:
    """Cut the book into sequences. The model shifts the labels by one token and computes the loss itself."""
    text = " ".join(TEXT_FILE.read_text(encoding="ascii").split())
    tokens = torch.tensor(tokenizer(text, verbose=False)["input_ids"])
    return [{"input_ids": ids, "labels": ids} for ids in tokens.unfold(0, SEQUENCE_LENGTH, SEQUENCE_LENGTH)]


def is_correct(outputs: Any, labels: Tensor) -> Tensor:
    """Return whether each next token was predicted. The runtime averages this over all workers."""
    return outputs.logits[:, :-1].argmax(dim=2) == labels[:, 1:]


def build(model: str = "distilbert/distilgpt2", steps: int = 20, batch_size: int = 8, lr: float = 2e-4) -> Task:
    """Build the task. Each parameter can be set in the job's `spec.args`, for example `--steps 200`.

    Args:
        model: A causal language model with safetensors weights: its name on the Hugging Face Hub, or a folder.
        steps: Number of optimizer steps.
        batch_size: Global batch size in sequences, summed over all workers.
        lr: Initial learning rate. It decays linearly to a tenth.
    """
    patterns = ["*.json", "*.txt", "model*.safetensors"]
    folder = model if Path(model).is_dir() else snapshot_download(model, allow_patterns=patterns, ignore_patterns="*/*")
    tokenizer = AutoTokenizer.from_pretrained(folder)
    with torch.device("meta"):
        network = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder), dtype=torch.float32)
    sequences = load_data(tokenizer)
    return Task(
        model=network,
        pretrained=folder,
        processor=tokenizer,
        train_data=sequences[:-EVALUATION_SEQUENCES],
        eval_data=sequences[-EVALUATION_SEQUENCES:],
        metrics={"accuracy": is_correct},
        optimizer=partial(torch.optim.AdamW, lr=lr),
        schedule=partial(torch.optim.lr_scheduler.LinearLR, start_factor=1.0, end_factor=0.1, total_iters=steps),
        batch_size=batch_size,
        steps=steps,
    )
