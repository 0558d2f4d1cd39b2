"""A small runtime for tests."""

from __future__ import annotations

from typing import Any

from disttrain_contract import labels


def make_runtime(*allowed: str, kind: str = labels.CLUSTER_RUNTIME, **trainer: Any) -> dict[str, Any]:
    """Return the runtime `gpu`. `trainer` replaces fields of its trainer container, and None removes one."""
    container = {
        "name": "trainer",
        "image": "runtime:1",
        "env": [{"name": "NCCL_IB_HCA", "value": "mlx5"}],
        "resources": {"limits": {"nvidia.com/gpu": 2, "memory": "1Gi"}},
    } | trainer
    pod = {
        "nodeSelector": {"pool": "gpu"},
        "securityContext": {"runAsUser": 1234},
        "containers": [{name: value for name, value in container.items() if value is not None}],
    }
    return {
        "apiVersion": labels.API_VERSION,
        "kind": kind,
        "metadata": {"name": "gpu"} | ({"namespace": "team"} if kind == labels.RUNTIME else {}),
        "spec": {"template": {"spec": pod}, "allowedOverrides": list(allowed)},
    }
