"""The programs that torchrun and disttrain train on one GPU, until they are killed. Imports nothing of disttrain.

    script.py llama|resnet|trainer

Without a GPU, the models are tiny. Each step ends by reading its loss, so the times in the step log are the GPU's.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers
from torch.nn.parallel import DistributedDataParallel

from benchmarks.gpu import INTERVAL_FILE
from benchmarks.gpu.rival import AsyncSaver
from benchmarks.recovery.step_log import StepLogWriter

HAS_GPU = torch.cuda.is_available()
DEVICE = torch.device("cuda:0" if HAS_GPU else "cpu")
FOLDER = Path(os.environ["BENCH_FOLDER"])
STEPS = 10**6
VOCABULARY = 32_000 if HAS_GPU else 64
Batches = Callable[[], dict[str, torch.Tensor]]


def build_llama(width: int, layers: int) -> torch.nn.Module:
    """Return a Llama. A width of 2,048 and 22 layers give 1.1 billion parameters."""
    width, layers = (width, layers) if HAS_GPU else (256, 1)
    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY, hidden_size=width, intermediate_size=width * 11 // 4, num_hidden_layers=layers,
        num_attention_heads=width // 64, num_key_value_heads=4, use_cache=False,
    )  # fmt: skip
    return transformers.LlamaForCausalLM(config)


def build_resnet() -> torch.nn.Module:
    """Return ResNet-50."""
    tiny: dict[str, Any] = {} if HAS_GPU else {"embedding_size": 8, "hidden_sizes": [16], "depths": [1]}
    return transformers.ResNetForImageClassification(transformers.ResNetConfig(num_labels=1000, **tiny))


def draw_tokens() -> dict[str, torch.Tensor]:
    """Return a batch of random text."""
    tokens = torch.randint(VOCABULARY, (4, 1024 if HAS_GPU else 8), device=DEVICE)
    return {"input_ids": tokens, "labels": tokens}


def draw_images() -> dict[str, torch.Tensor]:
    """Return a batch of random images."""
    count, side = (64, 224) if HAS_GPU else (4, 32)
    images = torch.randn(count, 3, side, side, device=DEVICE)
    return {"pixel_values": images, "labels": torch.randint(1000, (count,), device=DEVICE)}


def train_loop(module: torch.nn.Module, draw_batch: Batches) -> None:
    """Train with a plain DDP loop, which saves only as the rival."""
    log = StepLogWriter(os.environ["BENCH_STEP_LOG"])
    model = DistributedDataParallel(module, gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    saver = AsyncSaver(FOLDER, model, optimizer) if (FOLDER / INTERVAL_FILE).exists() else None
    for step in range(saver.load() + 1 if saver else 1, STEPS):
        with torch.autocast(DEVICE.type, torch.bfloat16, enabled=HAS_GPU):
            loss = model(**draw_batch()).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()
        log.write(step, 0, 1, "", [saver.count if saver else 0])
        if saver:
            saver.save_if_due(step)


def train_with_trainer() -> None:
    """Train a Llama with about 130 million parameters. Trainer itself reads the loss of each step."""
    log = StepLogWriter(os.environ["BENCH_STEP_LOG"])

    class StepLogger(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            log.write(state.global_step, 0, 1, "", [0])

    arguments = transformers.TrainingArguments(
        str(FOLDER / "out"), max_steps=STEPS, per_device_train_batch_size=8, bf16=HAS_GPU, use_cpu=not HAS_GPU,
        save_strategy="no", report_to=[], disable_tqdm=True, ddp_find_unused_parameters=False,
    )  # fmt: skip
    tokens = torch.randint(VOCABULARY, (4096, 512 if HAS_GPU else 8))
    rows = [{"input_ids": row, "labels": row} for row in tokens]
    transformers.Trainer(build_llama(768, 12), arguments, train_dataset=rows, callbacks=[StepLogger()]).train()


def main(program: str) -> None:
    """Run one of the programs."""
    torch.manual_seed(0)
    if program == "trainer":
        train_with_trainer()
        return
    dist.init_process_group("cpu:gloo,cuda:nccl" if HAS_GPU else "gloo")  # `async_save` needs gloo.
    with DEVICE:
        module = build_llama(2048, 22) if program == "llama" else build_resnet()
    train_loop(module, draw_tokens if program == "llama" else draw_images)


if __name__ == "__main__":
    main(sys.argv[1])
