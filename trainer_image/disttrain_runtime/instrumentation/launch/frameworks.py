"""Makes Accelerate, Hugging Face Trainer and Lightning join the job's group when a script keeps their defaults.

Without an accelerator, Accelerate ignores RANK unless it is told to use the CPU. Lightning takes the world size from
`devices` and `num_nodes`. In both cases every rank would train alone.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Mapping
from types import ModuleType
from typing import Any

from disttrain_contract import env
from disttrain_runtime.instrumentation.launch.group import is_helper
from disttrain_runtime.rank.features import guard

_USE_CPU = "ACCELERATE_USE_CPU"


def default_to_cpu_group(module: ModuleType) -> None:
    """Make Accelerate use the CPU if it finds no accelerator.

    The agent sets the variable for that in a pod without device files. Those may exist although torch cannot use them.
    """
    original = module.PartialState.__init__

    @functools.wraps(original)
    def initialize(self: Any, cpu: bool = False, *args: Any, **options: Any) -> None:
        with guard("the choice of the CPU for Accelerate"):
            is_open = not cpu and not type(self)._shared_state and os.environ.get(_USE_CPU, "true") == "true"
            if is_open and _has_peers(os.environ) and not is_helper() and "torch_xla" not in sys.modules:
                cpu = self.default_device.type == "cpu"
                os.environ.update({_USE_CPU: "true"} if cpu else {})
        original(self, cpu, *args, **options)

    module.PartialState.__init__ = initialize


def default_to_job_size(module: ModuleType) -> None:
    """Wrap the constructor of the class through which Lightning chooses its devices and its strategy."""
    connector = getattr(module, "_AcceleratorConnector", None) or module._Connector
    original = connector.__init__

    @functools.wraps(original)
    def initialize(self: object, *args: Any, **options: Any) -> None:
        with guard("the default size of a Lightning trainer"):
            options |= {} if args or is_helper() else choose_size(options, os.environ)
        original(self, *args, **options)

    connector.__init__ = initialize


def choose_size(options: Mapping[str, Any], environment: Mapping[str, str]) -> dict[str, int]:
    """Return `devices` and `num_nodes` for a rank whose script has left both to Lightning, and otherwise nothing."""
    if options.get("devices", "auto") not in ("auto", -1) or options.get("num_nodes", 1) != 1:
        return {}
    if not _has_peers(environment):
        return {}
    devices = int(environment["LOCAL_WORLD_SIZE"])
    return {"devices": devices, "num_nodes": int(environment["WORLD_SIZE"]) // devices}


def _has_peers(environment: Mapping[str, str]) -> bool:
    """Return whether this process is one of several ranks that should train together."""
    is_rank = "LOCAL_WORLD_SIZE" in environment and int(environment.get("WORLD_SIZE", "1")) > 1
    return is_rank and not env.run_from_json(environment[env.RUN]).independent_workers
