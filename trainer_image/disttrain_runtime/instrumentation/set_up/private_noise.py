"""Keeps the noise of Opacus out of reach of anyone who can read what a job stores.

Opacus draws its noise from a generator of torch, whose state is in every checkpoint and whose seed may follow from the
record of the set-up. Either would let a reader subtract the noise from the weights. So that generator only supplies a
number for each draw, and the noise comes from a keyed hash of that number. The key is the job's secret, which is stored
nowhere. A repeated step therefore has the same noise and spends no further budget, and a later job has new noise.

A seed that the script itself gives away, as in `torch.manual_seed(0)`, keeps the noise that it has under torchrun.
"""

from __future__ import annotations

import hmac
import importlib
import linecache
import os
import sys
from collections.abc import Callable
from functools import cache
from typing import Any

import torch
from torch import Tensor

from disttrain_contract import env
from disttrain_runtime.rank import privacy
from disttrain_runtime.system.patching import Feature, Patch, Scope

_MIN_SECRET_SEED = 10**6
"""A smaller seed can be found by trying, also under torchrun."""

_NOISE = Patch(
    "opacus.optimizers.{optimizer, optimizer_fast_gradient_clipping, fsdpoptimizer_fast_gradient_clipping, "
    "ddp_perlayeroptimizer, adaclipoptimizer}:_generate_noise",
    feature=Feature.SEEDS,
    scope=Scope.PROCESS,
    is_optional=True,
)


def install() -> None:
    """Attach to Opacus, which has been imported."""
    privacy.is_private_script = True
    for name, _ in _NOISE.list_functions():  # Each module has its own reference to the function.
        if name in sys.modules:
            _NOISE.install(_generate_noise, owner=importlib.import_module(name))


def _generate_noise(
    original: Callable[..., Tensor],
    /,
    std: float,
    reference: Tensor,
    generator: torch.Generator | None = None,
    secure_mode: bool = False,
    **options: Any,
) -> Tensor:
    source = torch.default_generator if generator is None else generator
    # The generator of the secure mode has neither a seed nor a state.
    if std and not secure_mode and not _is_public(source.initial_seed()):
        number = int(torch.randint(2**62, (), generator=source, device=source.device))
        digest = hmac.digest(_get_key(), f"noise {number}".encode(), "sha256")
        generator = torch.Generator(reference.device).manual_seed(int.from_bytes(digest[:8], "big"))
    return original(std=std, reference=reference, generator=generator, secure_mode=secure_mode, **options)


@cache
def _is_public(seed: int) -> bool:
    script = linecache.getlines(getattr(sys.modules["__main__"], "__file__", None) or "")
    return seed < _MIN_SECRET_SEED or any(str(seed) in text for text in (*sys.argv, *script))


@cache
def _get_key() -> bytes:
    return os.environ.get(env.JOB_SECRET, "").encode() or os.urandom(32)
