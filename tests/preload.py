"""Imports for the fork server from which test ranks start. Whatever is missing here is imported again by every rank."""

import atexit
import gc
import importlib.metadata
import sys
from functools import cache
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
gc.disable()

from disttrain_contract.strategy import METHODS, PLANS  # noqa: E402
from disttrain_runtime import instrumentation  # noqa: E402

MODULES = [
    "disttrain_runtime.worker",
    *(path.partition(":")[0] for path in (*(method.synchronizer for method in METHODS.values()), *PLANS.values())),
    "disttrain_runtime.task.strategies.privacy.dp_sgd",
    "disttrain_runtime.task.strategies.privacy.dp_fedavg",
    "torch._dynamo",
    *instrumentation.list_modules(lambda trigger: trigger == "torch"),
    "disttrain_runtime.integrations.loops.attach",
    "attrs",  # jsonargparse imports it on first use
    "safetensors.torch",
    # A rank imports the test module that defines its function, and therefore these.
    "pytest",
    "hypothesis.strategies",
    "support.harness.gloo_group",
    "support.harness.script_job",
    "support.tasks.basic",
    "support.tasks.local_sgd",
    "support.tasks.parallel",
    "support.scenarios.strategies",
]
for name in MODULES:
    importlib.import_module(name)

# The runtime takes the imported helpers of the tests for the user's code, and each rank would parse them again.
importlib.import_module("disttrain_runtime.recovery.restore.lineage").describe_user_code()

# torch reads the metadata of all installed packages for each process group.
importlib.metadata.entry_points = cache(importlib.metadata.entry_points)
importlib.metadata.entry_points(group="torch.distributed.backends")

# Otherwise each rank's garbage collector would traverse, and thereby copy, all of these objects.
gc.freeze()
gc.enable()
atexit.register(gc.unfreeze)  # Triton would report the frozen objects as leaks.
