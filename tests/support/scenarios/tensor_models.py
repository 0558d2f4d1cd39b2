"""Hub models and plans for tensor parallelism, and a scenario that compares each with a plain loop."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
import transformers
from peft import LoraConfig, get_peft_model
from torch import nn
from torch.distributed.tensor import DTensor

from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import training_batches
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.strategies.parallel.plan import ShardedPlan
from support.scenarios.reference import find_differences, train_reference
from support.scenarios.strategies import JoinGroup, RankTrainer
from support.tasks.hub_models import WORDS, is_label, make_gpt2, make_llama, make_model, make_task
from support.tasks.linear_pairs import WeightReader, build_wrong_plan, make_pair_task

TENSOR = StrategyConfig(parallelism=Parallelism(tensor=2))
SIZES = {"vocab_size": WORDS, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2}
HEADS = {"num_attention_heads": 4, "num_key_value_heads": 2}
NO_DROPOUT = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
LLAMA_PLAN = {f"*.{name}_proj": "column" for name in ("q", "k", "v", "gate", "up")} | {
    "*.o_proj": "row",
    "*.down_proj": "row",
}
GPT2_MLP_PLAN = {"*.mlp.c_fc": "column", "*.mlp.c_proj": "row"}


def make_text_task(make: Callable[[], nn.Module], **fields: Any) -> Task:
    torch.manual_seed(3)
    model = make()
    weight = is_label if type(model).__name__.endswith("ForMaskedLM") else None
    return make_task("llama", model=model, weight=weight, **fields)


def make_text_model(architecture: str, **changes: Any) -> nn.Module:
    model_class = getattr(transformers, architecture)
    return model_class(model_class.config_class(**SIZES | changes))


def add_adapters(make: Callable[[], nn.Module], **settings: Any) -> nn.Module:
    return get_peft_model(make(), LoraConfig(r=4, task_type="CAUSAL_LM", **settings))


def make_base_plan_task() -> Task:
    model = make_model("llama")
    return make_task("llama", model=model, tensor_plan=model.config.base_model_tp_plan)


@dataclass(frozen=True)
class Case:
    """A task, and either a parameter that must be sharded or a part of the refusal."""

    make: Callable[[], Task]
    sharded: str = ""
    refusal: str = ""
    is_gathering: bool = False
    config: StrategyConfig = field(default=TENSOR)


def text(make: Callable[..., nn.Module], *args: Any, plan: Any = None, **changes: Any) -> Callable[[], Task]:
    return partial(make_text_task, partial(make, *args, **changes), tensor_plan=plan or {})


PAIR = {"fc1": "colwise", "fc2": "rowwise"}
_QWEN3 = partial(make_text_model, "Qwen3ForCausalLM", head_dim=8, **HEADS)
_MPNET = partial(make_text_model, "MPNetForMaskedLM", num_attention_heads=4, **NO_DROPOUT)

CASES = {
    "llama": Case(partial(make_task, "llama"), "lm_head.weight"),
    "gpt2": Case(partial(make_task, "gpt2"), "attn.c_attn.weight"),
    "t5": Case(partial(make_task, "t5"), "relative_attention_bias.weight"),
    "whisper": Case(partial(make_task, "whisper"), "encoder_attn.k_proj.weight"),
    "vit": Case(partial(make_task, "vit"), "q_proj.weight"),
    "lora": Case(partial(make_task, "lora"), "v_proj.lora_B.default.weight"),
    "llama with column and row": Case(text(make_llama, plan=LLAMA_PLAN), "o_proj.weight"),
    "llama with the plan of its base model": Case(make_base_plan_task, "o_proj.weight"),
    "gpt2 with dropout": Case(
        text(make_gpt2, plan=GPT2_MLP_PLAN, resid_pdrop=0.1, embd_pdrop=0.1, attn_pdrop=0.1), "c_fc.weight"
    ),
    "lora with column and row": Case(
        text(add_adapters, make_llama, plan=LLAMA_PLAN, target_modules=["q_proj", "v_proj"]), "base_layer.weight"
    ),
    "lora on all layers": Case(
        text(add_adapters, make_llama, target_modules="all-linear"), "down_proj.lora_A.default.weight"
    ),
    "lora on gpt2": Case(
        text(add_adapters, make_gpt2, target_modules=["c_attn", "c_proj"], fan_in_fan_out=True),
        "c_attn.lora_B.default.weight",
    ),
    "qwen3": Case(text(_QWEN3), "embed_tokens.weight"),
    "qwen3 without its norms in the plan": Case(text(_QWEN3, plan=LLAMA_PLAN), "q_proj.weight"),
    "phi3": Case(text(make_text_model, "Phi3ForCausalLM", pad_token_id=0, **HEADS), "qkv_proj.weight"),
    "gemma2": Case(text(make_text_model, "Gemma2ForCausalLM", head_dim=8, **HEADS), "q_proj.weight"),
    "bert": Case(text(make_text_model, "BertForMaskedLM", num_attention_heads=4, **NO_DROPOUT), "query.weight"),
    "mpnet": Case(text(_MPNET), "attn.q.weight", is_gathering=True),
    "activation checkpointing": Case(
        text(_QWEN3),
        "q_proj.weight",
        config=StrategyConfig(parallelism=TENSOR.parallelism, activation_checkpointing=True),
    ),
    "in-place operations": Case(partial(make_pair_task, partial(nn.ReLU, inplace=True)), "fc1.weight"),
    "guessed pair around softmax": Case(
        partial(make_pair_task, partial(nn.Softmax, -1)), "fc1.weight", is_gathering=True
    ),
    "summed gradients": Case(
        partial(make_pair_task, nn.PReLU, **PAIR, between="replicated_with_grad_allreduce"), "fc1.weight"
    ),
    "partial gradient": Case(partial(make_pair_task, nn.PReLU, **PAIR), refusal="gradient of 'between.weight' differs"),
    "named pair around softmax": Case(build_wrong_plan, refusal="its outputs differ"),
    "weight used outside its layer": Case(
        partial(make_pair_task, nn.Tanh, WeightReader), refusal="without calling the layer"
    ),
    "fused attention as a pair": Case(
        text(make_gpt2, plan={"*.c_attn": "colwise", "*.attn.c_proj": "rowwise"}), refusal="'colwise_gather_output'"
    ),
    "resnet": Case(partial(make_task, "resnet"), refusal="Use parallelism.shard: full"),
    "one key-value head": Case(text(make_llama, num_key_value_heads=1), refusal="k_proj' computes 1 attention head,"),
    "dora": Case(text(add_adapters, make_llama, target_modules=["q_proj"], use_dora=True), refusal="not plain LoRA"),
}

_WITH_FSDP = StrategyConfig(parallelism=Parallelism(tensor=2, shard="full"))
FOUR_RANK_CASES = {
    "llama with FSDP": Case(partial(make_task, "llama"), "lm_head.weight", config=_WITH_FSDP),
    "qwen3 with FSDP": Case(text(_QWEN3), "q_proj.weight", config=_WITH_FSDP),
    "mpnet with FSDP": Case(text(_MPNET), "attn.q.weight", is_gathering=True, config=_WITH_FSDP),
}


def find_problems(join_group: JoinGroup, names: Sequence[str]) -> dict[str, list[str]]:
    """Train these cases, and return how each one deviates from what it expects."""
    problems = {name: _check_case(join_group, (CASES | FOUR_RANK_CASES)[name]) for name in names}
    if not torch.distributed.is_initialized():  # The last case was refused before it had a group.
        join_group()
    return problems


def _check_case(join_group: JoinGroup, case: Case) -> list[str]:
    try:
        trainer = RankTrainer(join_group, case.config, case.make())
        trainer.strategy.plan.verify()
    except TaskError as error:
        return [] if case.refusal and case.refusal in str(error) else [str(error)]
    if case.refusal:
        return ["it was not refused"]
    strategy, task, plan = trainer.strategy, trainer.task, trainer.strategy.plan
    shares = (strategy.select_samples(trainer.order, step) for step in range(task.total_steps))
    for step, batch in enumerate(training_batches(task, trainer.order, shares, trainer.group.device)):
        reseed(0, RngStream.MODEL, step, strategy.dp_info.rng_rank)
        strategy.step(batch)
    state = strategy.model.state_dict()
    weights = {name: value.full_tensor() if isinstance(value, DTensor) else value for name, value in state.items()}
    trainer.done()
    problems = find_differences(weights, *train_reference(case.make()))
    assert isinstance(plan, ShardedPlan) and plan.tensor_sharder is not None
    if plan.tensor_sharder.is_gathering != case.is_gathering:
        problems.append(f"is_gathering is {plan.tensor_sharder.is_gathering}")
    matches = [value for name, value in state.items() if name.endswith(case.sharded)]
    if not any(isinstance(value, DTensor) and value.placements[-1].is_shard() for value in matches):
        problems.append(f"{case.sharded} is not sharded")
    return problems
