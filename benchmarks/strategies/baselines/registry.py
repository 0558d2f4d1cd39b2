"""The baselines by the names that `rows.py` uses."""

from __future__ import annotations

from benchmarks.strategies.baselines import data_parallel, intra_rank, local_variants, parallel_3d, sharded
from benchmarks.strategies.baselines.base import Baseline
from benchmarks.strategies.baselines.ddp import Ddp

BASELINES: dict[str, type[Baseline]] = {
    "ddp": Ddp,
    "fp16": data_parallel.Fp16,
    "bf16": data_parallel.Bf16,
    "powerSGD": data_parallel.PowerSGD,
    "topK": data_parallel.TopK,
    "autocast": intra_rank.Autocast,
    "activationCheckpointing": intra_rank.ActivationCheckpointing,
    "opacus": intra_rank.Opacus,
    "parameterServer": data_parallel.ParameterServer,
    "averaging": data_parallel.Averaging,
    "diLoCo": data_parallel.DiLoCo,
    "roundRobin": data_parallel.RoundRobin,
    "ring": data_parallel.AsyncRing,
    "gossip": data_parallel.Gossip,
    "fragments": local_variants.StreamingDiLoCo,
    "dpFedAvg": local_variants.DpFedAvg,
    "fsdp": sharded.FullyShard,
    "hybrid": sharded.HybridShard,
    "tensor": sharded.TensorParallel,
    "sequence": sharded.SequenceParallelBlocks,
    "pipeline": sharded.Pipeline,
    "grid": parallel_3d.Parallel3D,
}
