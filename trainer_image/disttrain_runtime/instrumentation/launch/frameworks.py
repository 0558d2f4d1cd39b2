"""Makes Accelerate, Hugging Face Trainer and Lightning join the job's group when a script keeps their defaults.

Without an accelerator, Accelerate ignores RANK unless it is told to use the CPU. Lightning takes the world size from
`devices` and `num_nodes`. In both cases every rank would train alone.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from types import ModuleType
from typing import Any

from disttrain_contract import env
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_runtime.instrumentation.launch.group import is_helper
from disttrain_runtime.rank.features import guard
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_USE_CPU = "ACCELERATE_USE_CPU"
_NO_FSDP = (
    "the script asks for FSDP, which Accelerate ignores without an accelerator, so each rank would train alone. "
    f"Request GPUs, or set {_USE_CPU}=true to train with DDP instead"
)

_STATES = Patch(
    "accelerate.state:{PartialState, AcceleratorState}.__init__",
    feature=Feature.FRAMEWORK_DEFAULTS,
    scope=Scope.PROCESS,
)
_CONNECTORS = Patch(
    "lightning.{pytorch.trainer.connectors.accelerator_connector:_AcceleratorConnector, fabric.connector:_Connector}"
    ".__init__",
    feature=Feature.FRAMEWORK_DEFAULTS,
    scope=Scope.PROCESS,
)


def default_to_cpu_group(module: ModuleType) -> None:
    """Make Accelerate form a group of CPU ranks if it finds no accelerator.

    Only `PartialState` is told to use the CPU. ACCELERATE_USE_CPU would also reach `AcceleratorState`, which then
    replaces DeepSpeed with DDP.
    """
    has_chosen_cpu = False

    def choose_device(initialize_group: Handler, self: Any, cpu: bool = False, *args: Any, **options: Any) -> None:
        nonlocal has_chosen_cpu
        with guard(Feature.FRAMEWORK_DEFAULTS):
            if not type(self)._shared_state:
                has_chosen_cpu = not cpu and _needs_group(options) and self.default_device.type == "cpu"
                cpu = cpu or has_chosen_cpu
                if has_chosen_cpu:
                    from disttrain_runtime.instrumentation.gpus import exit_without_gpu

                    exit_without_gpu()
        initialize_group(self, cpu, *args, **options)

    def check_plugins(initialize_plugins: Handler, self: Any, *args: Any, **options: Any) -> None:
        initialize_plugins(self, *args, **options)
        needs_fsdp = has_chosen_cpu and options.get("fsdp_plugin") is not None and _USE_CPU not in os.environ
        if needs_fsdp and self.distributed_type == "MULTI_CPU":
            from disttrain_runtime.instrumentation.exits import exit_rank

            exit_rank(FailureClass.LAUNCH, ExitCode.USER_ERROR, _NO_FSDP)

    _STATES.install(choose_device, owner=module.PartialState)
    _STATES.install(check_plugins, owner=module.AcceleratorState)


def _needs_group(options: Mapping[str, Any]) -> bool:
    """Return whether a `PartialState` with these options would leave CPU ranks apart that should train together."""
    if options.get("backend") and os.environ.get("ACCELERATE_USE_DEEPSPEED", "").lower() == "true":
        return False  # DeepSpeed forms the group.
    is_allowed = os.environ.get(_USE_CPU, "true") == "true" and "torch_xla" not in sys.modules
    return is_allowed and _has_peers(os.environ) and not is_helper()


def default_to_job_size(module: ModuleType) -> None:
    """Wrap the constructor of the class through which Lightning chooses its devices and its strategy."""
    connector = getattr(module, "_AcceleratorConnector", None) or module._Connector

    def initialize(original: Handler, self: object, *args: Any, **options: Any) -> None:
        with guard(Feature.FRAMEWORK_DEFAULTS):
            options |= {} if args or is_helper() else choose_size(options, os.environ)
        original(self, *args, **options)

    _CONNECTORS.install(initialize, owner=connector)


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
