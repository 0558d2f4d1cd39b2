"""Keeps a job with DeepSpeed ZeRO at its size, because its checkpoints load only with the same number of ranks."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from disttrain_contract import env
from disttrain_runtime.rank.connection import report_fixed_workers
from disttrain_runtime.rank.features import guard, guarded, switch_off
from disttrain_runtime.rank.script_calls import forwards_calls
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_ENGINE = Patch(
    "deepspeed.runtime.engine:DeepSpeedEngine.{__init__, _load_checkpoint}",
    feature=Feature.ZERO_DETECTION,
    scope=Scope.PROCESS,
)


def install() -> None:
    """Wrap DeepSpeed's engine, which all frameworks use."""
    _ENGINE.install(_initialize, name="__init__")
    _ENGINE.install(_explain_missing_shard, name="_load_checkpoint")


def _initialize(original: Handler, engine: Any, /, *args: Any, **options: Any) -> None:
    original(engine, *args, **options)
    _report_size(engine)


@forwards_calls
def _explain_missing_shard(load: Handler, engine: Any, load_dir: Any, tag: Any, *args: Any, **options: Any) -> Any:
    """Give the added ranks of a ZeRO-3 job the message that the others get, which the agent recognizes.

    They find no file and fail first, in an assertion without a message. The error keeps its type for the script.
    """
    try:
        return load(engine, load_dir, tag, *args, **options)
    except AssertionError as error:
        with guard(Feature.ZERO_DETECTION):
            saved = len(list(Path(load_dir, str(tag)).glob("zero_pp_rank_*_mp_rank_00_model_states.pt")))
            size = engine.seq_dp_world_size
            if not error.args and 0 < saved < size:
                error.args = (f"{tag} has files for a DP world size of {saved} but the current world size is {size}",)
        raise


@guarded(Feature.ZERO_DETECTION)
def _report_size(engine: Any) -> None:
    run = env.run_from_json(os.environ[env.RUN])
    if engine.zero_optimization() and engine.basic_optimizer is not None and not run.independent_workers:
        workers = int(os.environ["GROUP_WORLD_SIZE"])
        report_fixed_workers(workers)
        if run.elastic:
            switch_off(Feature.ELASTICITY, f"the checkpoints of DeepSpeed ZeRO fix the number of workers at {workers}")
