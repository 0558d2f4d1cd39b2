"""A Trainer with DeepSpeed ZeRO or FSDP2 on CPU ranks. `fsdp-hybrid` has two replicas, so it needs four ranks.

Every rank ends with `final rank=R world=W step=N digest=… wrapper=CLASS`. DDP can end on the same digest.
"""

import argparse
import hashlib
import os

import torch
from accelerate import DistributedType, ParallelismConfig, PartialState
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("sharding", choices=["zero1", "zero2", "zero3", "fsdp-sharded", "fsdp-full", "fsdp-hybrid"])
parser.add_argument("--resume", action="store_true")
parser.add_argument("--tied", action="store_true")
parser.add_argument("--lora", metavar="BASE", help="Train an adapter, and save its base model there.")
parser.add_argument("--tokenizer")
parser.add_argument("--steps", type=int, default=20)
parser.add_argument("--bf16", action="store_true", help="For ZeRO.")
parser.add_argument("--clipping", type=float, default=1.0)
options = parser.parse_args()
is_zero = options.sharding.startswith("zero")

if is_zero:
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would be compiled, and is not needed.
    zero = {"stage": int(options.sharding[-1]), "reduce_bucket_size": 100_000, "allgather_bucket_size": 100_000}
    automatic = ("train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping")
    sharding = {
        "deepspeed": {"zero_optimization": zero, "bf16": {"enabled": "auto"}, **dict.fromkeys(automatic, "auto")}
    }
else:
    # Accelerate uses FSDP only on accelerators. These two lines make it take the same path on CPU ranks.
    os.environ["ACCELERATE_USE_CPU"] = "false"
    PartialState(backend="gloo").distributed_type = DistributedType.MULTI_GPU
    kind = "FULL" if options.sharding == "fsdp-full" else "SHARDED"
    sharding = {"fsdp": True, "fsdp_config": {"state_dict_type": f"{kind}_STATE_DICT"}}
    if options.sharding == "fsdp-hybrid":
        shards = PartialState().num_processes // 2
        sharding["parallelism_config"] = ParallelismConfig(dp_replicate_size=2, dp_shard_size=shards)

torch.set_num_threads(1)
arguments = TrainingArguments(
    options.output_dir,
    max_steps=options.steps,
    max_grad_norm=options.clipping,
    bf16=options.bf16,
    save_steps=5,
    save_total_limit=2,
    logging_steps=5,
    per_device_train_batch_size=4,
    learning_rate=3e-3,
    optim="adamw_torch",
    disable_tqdm=True,
    dataloader_pin_memory=False,
    accelerator_config={"use_configured_state": not is_zero},
    use_cpu=is_zero,
    **sharding,
)
set_seed(0)
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(0, 64, (96, 16))]
sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 4}
model = LlamaForCausalLM(LlamaConfig(attention_dropout=0.1, tie_word_embeddings=options.tied, **sizes))
if options.lora:
    from peft import LoraConfig, get_peft_model

    model.save_pretrained(options.lora)
    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM"))
tokenizer = PreTrainedTokenizerFast.from_pretrained(options.tokenizer) if options.tokenizer else None
trainer = Trainer(model=model, args=arguments, train_dataset=rows, processing_class=tokenizer)
newest = get_last_checkpoint(options.output_dir) if options.resume and os.path.isdir(options.output_dir) else None
trainer.train(resume_from_checkpoint=newest)

digest = hashlib.sha256()
for parameter in model.parameters():
    if hasattr(parameter, "ds_id"):
        from deepspeed.utils import safe_get_full_fp32_param

        if parameter.requires_grad:
            full = safe_get_full_fp32_param(parameter)
        else:
            with deepspeed.zero.GatheredParameters(parameter):
                full = parameter.clone()
    else:
        full = parameter.full_tensor() if hasattr(parameter, "full_tensor") else parameter
    digest.update(full.detach().float().numpy().tobytes())
wrapper = type(trainer.model_wrapped).__name__
print(
    f"final rank={arguments.process_index} world={arguments.world_size} step={trainer.state.global_step} digest={digest.hexdigest()[:16]} wrapper={wrapper}\n",
    end="",
    flush=True,
)
