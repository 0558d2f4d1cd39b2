"""The facts about torch that the agent and the import hooks need. This module does not import torch."""

from __future__ import annotations

import sys
from typing import Any

COMPILER_MODULE = "torch._dynamo"
DTENSOR_DISPATCH_MODULE = "torch.distributed.tensor._dispatch"
COMPILER_PREFIXES = ("torch._inductor.", "torch._dynamo.")
"""The names of the modules of torch.compile start with these."""


def has_default_group() -> bool:
    """Return whether a default process group exists. This also works while torch is being imported."""
    world = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    return world is not None and world.default_pg is not None


def find_compiler_callbacks() -> Any:
    """Return the module with the callbacks of torch.compile, or None if it has not been imported."""
    return sys.modules.get("torch._dynamo.callback")
