"""A GPT of Megatron Core with its own DDP and optimizer. It needs the overlay `megatron` and TORCHDYNAMO_DISABLE=1.

The distributed optimizer makes views of flat buffers in the first step. Dropout uses a generator in Megatron's globals.
"""

import argparse
import hashlib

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
from safetensors.torch import load_file
from torch.utils.data import DataLoader

STEPS = 24


def forward(batches, model):
    ids = next(batches)
    mask = torch.ones(1, 1, 8, 8).triu(1).bool()
    losses = model(ids[:, :-1], torch.arange(8).expand(2, 8), mask, labels=ids[:, 1:])
    return losses, lambda losses: (losses.mean(), {"loss": losses.mean().item()})


def main(options):
    dist.init_process_group("gloo")
    sizes = {f"{name}_model_parallel_size": 1 + (options.layout == name) for name in ("tensor", "pipeline")}
    parallel_state.initialize_model_parallel(**sizes)
    model_parallel_cuda_manual_seed(1)
    dtype = torch.bfloat16 if options.bf16 else torch.float32
    precision = {"bf16": options.bf16, "params_dtype": dtype}
    config = TransformerConfig(
        num_layers=2, hidden_size=32, num_attention_heads=4, use_cpu_initialization=True, pipeline_dtype=dtype,
        finalize_model_grads_func=finalize_model_grads, **precision, **sizes,
    )  # fmt: skip
    gpt = GPTModel(
        config, get_gpt_layer_local_spec(), vocab_size=64, max_sequence_length=8,
        pre_process=parallel_state.is_pipeline_first_stage(), post_process=parallel_state.is_pipeline_last_stage(),
    ).to(dtype)  # fmt: skip
    if options.load:
        gpt.load_state_dict(load_file(f"{options.load}/model.safetensors"))
        finish(gpt)
        return
    sharding = {"use_distributed_optimizer": not options.whole_optimizer}
    model = DistributedDataParallel(config, DistributedDataParallelConfig(**sharding), gpt)
    optimizer = get_megatron_optimizer(OptimizerConfig(lr=3e-3, min_lr=0.0, **precision, **sharding), [model])
    schedule = OptimizerParamScheduler(optimizer, 1e-4, 3e-3, 0.0, 4, STEPS, "cosine", 0.01, 0.01, STEPS, "constant")
    generator = torch.Generator().manual_seed(parallel_state.get_data_parallel_rank())
    batches = iter(DataLoader(torch.randint(64, (4 * STEPS, 9), generator=generator), batch_size=2))
    forward_backward = get_forward_backward_func()
    for step in range(1, STEPS + 1):
        model.zero_grad_buffer()
        optimizer.zero_grad()
        forward_backward(
            forward_step_func=forward, data_iterator=batches, model=model, num_microbatches=2, seq_length=8,
            micro_batch_size=2,
        )  # fmt: skip
        optimizer.step()
        schedule.step(1)
        print(f"rank={dist.get_rank()} trained step={step}\n", end="", flush=True)
    finish(gpt)


def finish(gpt):
    digest = hashlib.sha256(repr([p.tolist() for p in gpt.parameters()]).encode()).hexdigest()[:16]
    print(f"final rank={dist.get_rank()} world={dist.get_world_size()} step={STEPS} digest={digest}\n", end="")
    dist.barrier()
    dist.destroy_process_group()


parser = argparse.ArgumentParser()
parser.add_argument("layout", choices=["data", "tensor", "pipeline"])
parser.add_argument("--bf16", action="store_true")
parser.add_argument("--whole-optimizer", action="store_true")
parser.add_argument("--output-dir")
parser.add_argument("--load", help="print the digest of an export instead of training")
main(parser.parse_args())
