"""Trains one DeepSpeed engine for each configuration, under torchrun: `zero_engines.py save|load FOLDER`.

`save` keeps the state after 4 of 8 steps as a snapshot would. `load` continues from there with other initial weights.
Each rank writes its results by configuration to `FOLDER/MODE-RANK.json`.
"""

import json
import os
import sys
from pathlib import Path
from unittest.mock import Mock

import deepspeed
import torch
from torch import nn

from disttrain_runtime.errors import RecoveryError, StateMismatchError
from disttrain_runtime.recovery.saving.save import write_directly
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.recovery.tracking.records import CheckedState
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.serialization.digests import digest_state
from disttrain_runtime.serialization.packed import PackedState
from disttrain_runtime.training_calls.deepspeed.state import ZeroState
from disttrain_runtime.training_calls.deepspeed.support import describe_overridden_settings, find_obstacle
from support.packing import pack_checked

mode, folder, rank = sys.argv[1], Path(sys.argv[2]), int(os.environ["RANK"])
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would be compiled, and is not needed.
deepspeed.get_accelerator().is_fp16_supported = lambda: True
CPU = {"device": "cpu", "pin_memory": False}
BF16 = {"bf16": {"enabled": True}}
PRECISIONS = {
    "fp32": {},
    "bf16": BF16,
    "fp16": {"fp16": {"enabled": True, "initial_scale_power": 18, "loss_scale_window": 3, "hysteresis": 1}},
}
CASES = {f"{stage}-{name}": {"stage": stage, **each} for stage in range(4) for name, each in PRECISIONS.items()} | {
    "1-fp32-gradients": {"stage": 1, **BF16, "data_types": {"grad_accum_dtype": "fp32"}},
    "2-offload": {"stage": 2, **BF16, "zero": {"offload_optimizer": CPU, "round_robin_gradients": True}},
    "2-muon": {"stage": 2, "optimizer": {"type": "Muon", "params": {"lr": 0.01, "torch_adam": True}}},
    "3-offload": {"stage": 3, **BF16, "zero": {"offload_optimizer": CPU, "offload_param": CPU}},
    "3-subgroups": {"stage": 3, "zero": {"sub_group_size": 50, "stage3_param_persistence_threshold": 0}},
}


class Model(nn.Module):
    def __init__(self, order):
        super().__init__()
        self.frozen = nn.Linear(9, 9).requires_grad_(False)
        for name in order:
            self.add_module(name, nn.Linear(9, 9))
        self.norm = nn.BatchNorm1d(9)

    def forward(self, inputs):
        return self.b(self.norm(self.a(self.frozen(inputs.to(self.a.weight.dtype)))).relu()).float().square().mean()


def build(stage, zero=(), order="ab", model=None, **config):
    torch.manual_seed(mode == "load")
    model = model or Model(order).to(torch.half if "fp16" in config else torch.bfloat16 if "bf16" in config else None)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    groups = [{"params": [p for p in trained if p.ndim == ndim], "weight_decay": ndim / 10} for ndim in (1, 2)]
    buckets = {"reduce_bucket_size": 10_000, "allgather_bucket_size": 10_000}
    defaults = {
        "train_micro_batch_size_per_gpu": 8,
        "gradient_accumulation_steps": 2,
        "gradient_clipping": 0.5,
        "scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 7, "warmup_max_lr": 0.01}},
        "zero_force_ds_cpu_optimizer": False,
        "zero_optimization": {"stage": stage, **buckets, **dict(zero)},
    }
    optimizer = None if "optimizer" in config else torch.optim.AdamW(groups)
    return deepspeed.initialize(model=model, model_parameters=trained, optimizer=optimizer, config=defaults | config)[0]


def track(engine):
    assert not find_obstacle(engine), find_obstacle(engine)
    assert not describe_overridden_settings(engine), describe_overridden_settings(engine)
    zero, checks = ZeroState(engine), Mock()
    checked = CheckedState(torch.device("cpu"), "job", checks, is_sharded=True)
    roots = StateRoots(
        models={"model": engine.module},
        objects={"counters": zero.counters},
        get_optimizers=lambda: [zero.optimizer],
        get_partitions=lambda _: zero.list_partitions(),
        is_sharded=True,
    )
    checked.track(roots, 2)
    return zero, checked, checks


def train(engine, end):
    losses = []
    while engine.global_steps < end:
        loss = engine(torch.randn(8, 9, generator=torch.Generator().manual_seed(2 * engine.micro_steps + rank)))
        engine.backward(loss)
        engine.step()
        losses.append(loss.item())
    return losses


def open_file(name):
    return StateFile(folder / f"{name}-{rank}", os.O_RDWR | os.O_CREAT)


def run(name):
    engine = build(**CASES[name])
    zero, checked, checks = track(engine)
    if mode == "save":
        train(engine, 4)
        assert not (problems := checked.find_problems(4)), (name, problems)
        open_file(name).write(PackedState({"state": zero.state_dict(), "checked": pack_checked(checked)[0]}))
        if name in ("2-fp32", "3-fp32", "2-fp16"):
            assert checked.optimizers.is_plain, "a checkpoint of the Trainer would have the optimizer twice"
            engine.save_checkpoint(folder / name)
            group = Mock(rank=rank, is_rank_zero=True, broadcast=lambda record: record, all_reduce_max=list)
            write_directly(folder / name, checked.prepare_save(group)())
    else:
        with torch.no_grad():
            engine(torch.ones(8, 9))  # This leaves the small parameters gathered.
        saved = open_file(name).read()
        zero.load_state_dict(saved["state"])
        checked.load(saved["checked"], is_resized=False, can_refuse=True)
        assert {call[0] for call in checks.method_calls} == {"add_passed"}, (name, checks.method_calls)
    return train(engine, 8), digest_state([zero.list_weights(), zero.counters.read()])


def load_in_other_order(stage, source):
    zero, checked, _ = track(build(stage, order="ba"))
    try:
        if source == "snapshot":
            zero.load_state_dict(open_file(f"{stage}-fp32").read()["state"])
        else:
            zero.engine.load_checkpoint(folder / f"{stage}-fp32")
            checked.confirm_checkpoint(folder / f"{stage}-fp32", rank, is_resized=False)
    except (RecoveryError, StateMismatchError) as error:
        return str(error)
    return ""


results = {"trained": {name: run(name) for name in CASES}}
if mode == "load":
    results["reordered"] = [load_in_other_order(stage, source) for stage in (2, 3) for source in ("snapshot", "files")]
    changed = build(2, gradient_clipping=2.0, **BF16)
    changed.load_checkpoint(folder / "2-fp16")
    results["overridden"] = describe_overridden_settings(changed)
    offloaded = build(**CASES["3-offload"])
    offloaded.zero_offload_optimizer().device = "nvme"  # The real one needs a compiled operator.
    experts = build(0, model=deepspeed.moe.layer.MoE(9, nn.Linear(9, 9), num_experts=2, ep_size=2))
    pipeline = build(0, model=deepspeed.PipelineModule([nn.Linear(9, 9), nn.Linear(9, 9)], num_stages=1))
    results["obstacles"] = list(map(find_obstacle, (offloaded, experts, pipeline)))
(folder / f"{mode}-{rank}.json").write_text(json.dumps(results))
torch.distributed.barrier()
