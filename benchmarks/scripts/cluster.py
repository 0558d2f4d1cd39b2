"""What the benchmarks that run a script on the local two-node cluster share."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from shutil import which
from typing import Any

from dev import access
from dev.cluster import local
from dev.cluster.paths import current_paths
from disttrain_contract.paths import CHECKPOINT_MOUNT
from support.harness.cluster import Cluster

FILES = ("benchmarks/scripts/trainer_script.py", "benchmarks/scripts/workload.py", "benchmarks/recovery/step_log.py")
"""The Trainer script and the modules that it imports."""
LOOP_SCRIPT = "benchmarks/scripts/storm_loop_script.py"
_ALL_FILES = (*FILES, LOOP_SCRIPT, "benchmarks/faults/scripts/imitation.py")


@contextmanager
def create_namespace(name: str) -> Iterator[Cluster]:
    """Create an empty namespace and delete it afterwards. Raises SystemExit on any other than the two-node cluster."""
    environment = access.environment()
    paths = current_paths()
    if Path(environment["KUBECONFIG"]) != paths.kubeconfig or len(local.node_names(paths)) < 2:
        raise SystemExit("This benchmark needs the local cluster with two nodes. Run `make install NODES=2`.")
    cluster = Cluster(paths.kubeconfig, name, which("kubectl", path=environment["PATH"]) or "kubectl")
    cluster.kubectl("delete", "namespace", name, "--ignore-not-found", timeout=180)
    cluster.kubectl("create", "namespace", name)
    try:
        yield cluster
    finally:
        cluster.kubectl("delete", "namespace", name, "--wait=false")


def upload_script(cluster: Cluster) -> None:
    """Create the ConfigMap that `build_script_spec` mounts."""
    options = (f"--from-file={access.REPOSITORY / file}" for file in _ALL_FILES)
    cluster.kubectl("create", "configmap", "code", *options)


def build_script_spec(name: str, settings: Mapping[str, object], script: str = FILES[0]) -> dict[str, Any]:
    """Return the fields with which the job `name` runs a script. The settings become BENCH_* variables."""
    items = [{"key": Path(file).name, "path": file} for file in _ALL_FILES]
    variables = {"PYTHONPATH": "/code", "BENCH_FOLDER": f"{CHECKPOINT_MOUNT}/{name}"}
    variables |= {f"BENCH_{key}": str(value) for key, value in settings.items()}
    return {
        "image": access.image("stock", access.environment()),
        "command": ["python", f"/code/{script}"],
        "env": [{"name": key, "value": value} for key, value in variables.items()],
        "volumes": [{"name": "code", "configMap": {"name": "code", "items": items}}],
        "volumeMounts": [{"name": "code", "mountPath": "/code"}],
    }
