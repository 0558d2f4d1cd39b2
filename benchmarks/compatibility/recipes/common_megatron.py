"""A GPT of Megatron Core in bfloat16, with dropout and with Megatron's own DDP and distributed optimizer."""

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed
from megatron.core.transformer import TransformerConfig
from torch.utils.data import DataLoader

STEPS = 16


def forward(batches, model):
    ids = next(batches)
    mask = torch.ones(1, 1, 8, 8).triu(1).bool()
    losses = model(ids[:, :-1], torch.arange(8).expand(2, 8), mask, labels=ids[:, 1:])
    return losses, lambda losses: (losses.mean(), {"loss": losses.mean().item()})


def train(layout):
    dist.init_process_group("gloo")
    sizes = {f"{name}_model_parallel_size": 1 + (layout == name) for name in ("tensor", "pipeline")}
    parallel_state.initialize_model_parallel(**sizes)
    model_parallel_cuda_manual_seed(1)
    dtype = torch.bfloat16
    precision = {"bf16": True, "params_dtype": dtype}
    config = TransformerConfig(
        num_layers=2, hidden_size=32, num_attention_heads=4, use_cpu_initialization=True, pipeline_dtype=dtype,
        finalize_model_grads_func=finalize_model_grads, **precision, **sizes,
    )  # fmt: skip
    gpt = GPTModel(
        config, get_gpt_layer_local_spec(), vocab_size=64, max_sequence_length=8,
        pre_process=parallel_state.is_pipeline_first_stage(), post_process=parallel_state.is_pipeline_last_stage(),
    ).to(dtype)  # fmt: skip
    sharding = {"use_distributed_optimizer": True}
    model = DistributedDataParallel(config, DistributedDataParallelConfig(**sharding), gpt)
    optimizer = get_megatron_optimizer(OptimizerConfig(lr=3e-3, min_lr=0.0, **precision, **sharding), [model])
    schedule = OptimizerParamScheduler(optimizer, 1e-4, 3e-3, 0.0, 4, STEPS, "cosine", 0.01, 0.01, STEPS, "constant")
    generator = torch.Generator().manual_seed(parallel_state.get_data_parallel_rank())
    batches = iter(DataLoader(torch.randint(64, (4 * STEPS, 9), generator=generator), batch_size=2))
    forward_backward = get_forward_backward_func()
    for _ in range(STEPS):
        model.zero_grad_buffer()
        optimizer.zero_grad()
        forward_backward(
            forward_step_func=forward, data_iterator=batches, model=model, num_microbatches=2, seq_length=8,
            micro_batch_size=2,
        )  # fmt: skip
        optimizer.step()
        schedule.step(1)
    dist.barrier()
    dist.destroy_process_group()
