"""Starts CUDA and forms the group in the order of a Trainer with bf16, and prints the GPUs that have a context."""

import os

import torch
from transformers import TrainingArguments

from support.gpu.programs.common import JOB, print_start

getattr(torch, "simgpu", torch.cuda).is_bf16_supported()
model = torch.nn.Linear(2, 2).to(TrainingArguments(JOB / "out", report_to=[]).device)
print_start(0, model)
count = torch.accelerator.device_count()
print(f"CONTEXTS {os.environ['LOCAL_RANK']}", [i for i in range(count) if torch._C._cuda_hasPrimaryContext(i)])
torch.distributed.barrier()
