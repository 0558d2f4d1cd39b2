"""Gives the preflight processes of worker 1 faulty hardware, which its replacement does not have.

TEST_NODE_FAULTS has a word for each of its successive pods: wrong, hang, slow-link or none. With TEST_NETWORK, each
process connects its group from a network namespace with that prefix.
"""

import ctypes
import os
import runpy
import sys
import time
from pathlib import Path

if "SIMGPU_HOME" in os.environ:
    runpy.run_path(str(Path(__file__).parents[1] / "site/sitecustomize.py"))

if sys.orig_argv[-1] == "disttrain_runtime.preflight":
    import torch

    worker = os.environ["DISTTRAIN_WORKER_INDEX"]
    fault = "none"
    if worker == "1":
        pods = Path(os.environ["TEST_NODE_FOLDER"])
        (pods / f"agent-{os.getppid()}").touch()
        fault = os.environ["TEST_NODE_FAULTS"].split()[len(list(pods.glob("agent-*"))) - 1]

    def multiply(left, right):
        time.sleep(600 if fault == "hang" else 0)
        product = left.cpu() @ right.cpu()
        product[5, 7] += 1
        return product.to(left.device)

    def init_in_namespace(*args, init=torch.distributed.init_process_group, **kwargs):
        name = "slow" if fault == "slow-link" else worker
        with Path(f"/run/netns/{os.environ['TEST_NETWORK']}-{name}").open() as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
        init(*args, **kwargs)

    is_last_device = int(os.environ["LOCAL_RANK"]) == int(os.environ["LOCAL_WORLD_SIZE"]) - 1
    if fault in ("wrong", "hang") and is_last_device:
        kernels = torch.library.Library("aten", "IMPL")
        kernels.impl("mm", multiply, "PrivateUse1")
    if "TEST_NETWORK" in os.environ:
        torch.distributed.init_process_group = init_in_namespace
