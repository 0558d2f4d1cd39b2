"""Describes the settings of a loop, which tell its executions apart.

```python
for rate in (1e-3, 1e-4):
    optimizer = AdamW(model.parameters(), rate)
    for batch in loader:  # This loop runs twice, and the second execution must not load the state of the first.
        train_step(batch)
```
"""

from __future__ import annotations

import linecache
import os
import time
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from types import FrameType
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset

from disttrain_contract import env
from disttrain_runtime.checkpoint.framework.calls import WEIGHTS_VERSION, LoopEntry, hash_description
from disttrain_runtime.instrumentation.observer import read_optimizer_step
from disttrain_runtime.recovery.restore.edits import read_inputs
from disttrain_runtime.recovery.tracking.kinds import Kind, classify_type
from disttrain_runtime.run_record import restore_job_path
from disttrain_runtime.serialization.digests import digest_tensors
from disttrain_runtime.serialization.weight_sum import compute_weight_sum
from disttrain_runtime.system.hashing import TextHasher, add_alias
from disttrain_runtime.training_calls.data_fingerprint import fingerprint_data, fingerprint_samples
from disttrain_runtime.training_calls.frames import (
    Iteration,
    convert_to_scalar,
    list_items,
    list_script_frames,
    read_frame,
)
from disttrain_runtime.training_calls.hyperparameters import describe_layers, list_hyperparameters, read_hyperparameters
from disttrain_runtime.training_calls.loop_common.roots import LoopObjects, list_outer_variables

_MAX_VALUES = 1024
_MAX_DEPTH = 3
_MAX_TIMESTAMP_AGE = 30 * 24 * 3600
_MIN_CLOCK_READING = 100.0
_executions: Counter[str] = Counter()


def describe_entry(
    frame: FrameType,
    key: str,
    target: str,
    objects: LoopObjects,
    iteration: Iteration,
    *,
    source: str,
    loops: dict[str, str],
) -> LoopEntry:
    """Describe a loop that is about to start in `frame`, given its `Loop.key` and `Loop.target`.

    `source` is a digest of the program's code, and `loops` has a digest of the code of each loop, by its key.
    Call this once for each execution.
    """
    callers = list_script_frames(frame)
    lines = hash_description([key, *(_describe_line(caller) for caller in callers if caller is not frame)])
    _executions[lines] += 1
    arguments: dict[str, Any] = {}
    for caller in callers:
        code = caller.f_code
        own = read_frame(caller, code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
        arguments |= {name if caller is frame else f"{code.co_name}.{name}": value for name, value in own.items()}
    numbers, texts, plain_texts = {}, {}, {}
    hash_text = TextHasher(frame.f_globals)
    data = [value for value in objects.wrappers.values() if isinstance(value, DataLoader)]
    batch_sizes = {getattr(loader.batch_sampler, "batch_size", None) for loader in data}
    batch_size = batch_sizes.pop() if len(batch_sizes) == 1 else None
    for name, value in _walk(arguments | objects.variables | dict(list_outer_variables(frame))):
        if isinstance(scalar := convert_to_scalar(value), str):  # It may be a secret.
            text = restore_job_path(scalar, os.environ)
            texts[name], plain_texts[name] = hash_text(text, name), hash_description(text)
        elif scalar is not None and not _is_clock_reading(scalar):
            numbers[name] = str(scalar)
        elif issubclass(type(value), Dataset) or type(value).__name__ in ("Tensor", "ndarray", "memmap", "DataFrame"):
            data.append(value)
    weights = [p for p in objects.local_weights if not (torch.nn.parameter.is_lazy(p) or p.is_meta)]
    run = [os.environ.get(name) for name in (env.PREFIX + "JOB_UID", env.IMAGE, env.ENV_HASHES)]
    revision = int(os.environ.get(env.REVISION, "0"))
    redacted = {plain_texts[name]: digest for name, digest in texts.items() if digest != plain_texts[name]}
    texts = {name: redacted.get(digest, digest) for name, digest in plain_texts.items()}  # A copy has another name.
    plain_arguments, arguments_hash = (
        hash_description([each.get(name) or numbers.get(name) for name in arguments]) for each in (plain_texts, texts)
    )
    add_alias(plain_arguments, arguments_hash)
    return LoopEntry(
        run=hash_description([*run, revision] if revision else run),
        revision=revision,
        callers=lines,
        is_named=iteration.is_named,
        is_repeated=bool(iteration.key) or _executions[lines] > 1,
        arguments=arguments_hash,
        numbers=numbers,
        texts=texts,
        hyperparameters=read_hyperparameters(objects.optimizers),
        schedule=hash_description([_list_lengths(x) for x in objects.others.values() if isinstance(x, LRScheduler)]),
        data=fingerprint_data(data),
        weights=digest_tensors(weights),  # A later run may use another kind of device.
        weights_version=WEIGHTS_VERSION,
        weight_sum=_try_to_sum(weights),
        samples=fingerprint_samples([each for each in data if isinstance(each, DataLoader | Dataset)]),
        has_optimizer_state=any(read_optimizer_step(optimizer) != 0 for optimizer in objects.optimizers),
        source=source,
        loop=key,
        target=target,
        world_size=torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1,
        batch_size=batch_size if type(batch_size) is int else 0,
        can_resize=objects.can_resize,
        loops=loops,
        seed=str(torch.initial_seed()),
        input_files=read_inputs(is_named=iteration.is_named),
        layers=describe_layers(objects.models.values()),
        is_later_call=_executions.total() > 1,
    )


def _try_to_sum(weights: Sequence[Tensor]) -> int:
    with suppress(Exception):  # A subclass of Tensor may not support a view. Version 0.5.0 then has no record either.
        return compute_weight_sum(weights)
    return 0


def _describe_line(frame: FrameType) -> object:
    """Identify a frame's current line without its number, which an edit may shift."""
    lines = [line.strip() for line in linecache.getlines(frame.f_code.co_filename)[: frame.f_lineno]]
    return frame.f_code.co_name, (lines[-1], lines.count(lines[-1])) if lines else frame.f_lineno


def list_values(frame: FrameType, objects: LoopObjects) -> Iterator[tuple[str, Any]]:
    """Return the values that a loop can reach from its variables, with the members of configurations, by name."""
    return _walk(objects.variables | dict(list_outer_variables(frame)))


def _list_lengths(value: Any, depth: int = 4) -> object:
    """Return the integers in a scheduler and in the schedulers that it consists of."""
    items = list_items(vars(value) if isinstance(value, LRScheduler) else value) if depth else []
    return value if type(value) is int else {key: _list_lengths(item, depth - 1) for key, item in items}


def has_zero_rates(optimizers: Sequence[Optimizer]) -> bool:
    """Return whether all learning rates are zero, as at the end of many schedules."""
    rates = [group[key] for _, group, key in list_hyperparameters(optimizers) if key == "lr"]
    return bool(rates) and not any(rates)


def _walk(inputs: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the values, and breadth first the members of containers, configurations and the script's objects."""
    queue = deque((name, value, 0) for name, value in inputs.items())
    entered = set()
    for _ in range(_MAX_VALUES):
        if not queue:
            return
        name, value, depth = queue.popleft()
        yield name, value
        if depth < _MAX_DEPTH and id(value) not in entered:
            entered.add(id(value))
            with suppress(Exception):  # The script's objects may fail in any way when they are inspected.
                items = list_items(value) or (list_items(vars(value)) if _has_settings(type(value)) else ())
                queue.extend((f"{name}.{key}", item, depth + 1) for key, item in items if not key.startswith("_"))


def _has_settings(kind: type) -> bool:
    return is_dataclass(kind) or kind.__name__.endswith(("Namespace", "Config")) or classify_type(kind) is Kind.OBJECT


def _is_clock_reading(number: float) -> bool:
    now = time.time()  # noqa: TID251 - the script has read this clock
    is_uptime = isinstance(number, float) and _MIN_CLOCK_READING < number < now and round(number, 4) != number
    return is_uptime or now - _MAX_TIMESTAMP_AGE < number < now + _MAX_TIMESTAMP_AGE
