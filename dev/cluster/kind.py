"""Manages a kind cluster, which is used on machines that have both Docker and kind."""

from __future__ import annotations

import json
from pathlib import Path

import yaml

from dev.cluster.command import run, stream
from dev.cluster.images.build import ALL_TARGETS, image_name
from dev.cluster.paths import Paths
from dev.cluster.progress import step

NAME = "disttrain"
IMAGE_VARIABLE = "DISTTRAIN_KIND_IMAGE"
_CONTROL_PLANE = f"{NAME}-control-plane"
_KUBECTL = ("docker", "exec", _CONTROL_PLANE, "kubectl", "--kubeconfig", "/etc/kubernetes/admin.conf")
_VOLUME_MOUNT = "/shared-volumes"


def kubeconfig(paths: Paths) -> Path:
    """Return the path of the cluster's kubeconfig. It is in the cache, so the user's own is not modified."""
    return paths.root / "kind.kubeconfig"


def get_volume_directory(paths: Paths) -> Path:
    """Return the directory that all nodes mount, and in which the volumes are created."""
    return paths.root / "kind-volumes"


def config(nodes: int, volumes: Path) -> str:
    """Return the kind configuration: one control plane node, and workers for the rest."""
    roles = ["control-plane", *["worker"] * (nodes - 1)]
    entries = [
        {"role": role, "extraMounts": [{"hostPath": str(volumes), "containerPath": _VOLUME_MOUNT}]} for role in roles
    ]
    return yaml.safe_dump({"kind": "Cluster", "apiVersion": "kind.x-k8s.io/v1alpha4", "nodes": entries})


def exists() -> bool:
    """Return whether the kind cluster exists."""
    return NAME in run(["kind", "get", "clusters"], check=False).split()


def up(paths: Paths, nodes: int, node_image: str = "") -> None:
    """Create the cluster unless it has enough nodes. Without `node_image`, kind uses the one of its release."""
    if exists() and len(_list_nodes()) < nodes:
        down(paths)  # kind cannot add a node to a cluster.
    with step(f"kind cluster {NAME}") as current:
        get_volume_directory(paths).mkdir(parents=True, exist_ok=True)
        if exists():
            kubeconfig(paths).write_text(run(["kind", "get", "kubeconfig", "--name", NAME]))
        else:
            file = paths.root / "kind.yaml"
            file.write_text(config(nodes, get_volume_directory(paths)))
            argv = ["kind", "create", "cluster", "--name", NAME, "--config", str(file), "--wait", "180s",
                    "--kubeconfig", str(kubeconfig(paths))]  # fmt: skip
            argv += ["--image", node_image] if node_image else []
            stream(argv, lambda text: setattr(current, "note", text))
            current.note = ""
        _allow_pods_on_control_plane()
        _share_volumes()


def _list_nodes() -> list[str]:
    return run(["kind", "get", "nodes", "--name", NAME]).split()


def _allow_pods_on_control_plane() -> None:
    """Let every node run workers, as on the local cluster. The command fails if the taint is already gone."""
    run([*_KUBECTL, "taint", "node", _CONTROL_PLANE, "node-role.kubernetes.io/control-plane-"], check=False)


def _share_volumes() -> None:
    """Make the default StorageClass support ReadWriteMany, which its provisioner does on a shared file system."""
    kubectl = [*_KUBECTL, "--namespace", "local-path-storage"]
    patch = json.dumps({"data": {"config.json": json.dumps({"sharedFileSystemPath": _VOLUME_MOUNT})}})
    if "no change" not in run([*kubectl, "patch", "configmap", "local-path-config", "--patch", patch]):
        # The provisioner would read the new file only after a minute or two.
        run([*kubectl, "rollout", "restart", "deployment/local-path-provisioner"])
    run([*kubectl, "rollout", "status", "deployment/local-path-provisioner", "--timeout=120s"])


def down(paths: Paths) -> None:
    """Delete the cluster, its volumes and its kubeconfig."""
    with step(f"deleting the kind cluster {NAME}"):
        if exists():
            # The files belong to the pods' users, so only a node can delete them.
            run(["docker", "exec", _CONTROL_PLANE, "find", _VOLUME_MOUNT, "-mindepth", "1", "-delete"], check=False)
            run(["kind", "delete", "cluster", "--name", NAME, "--kubeconfig", str(kubeconfig(paths))])
        kubeconfig(paths).unlink(missing_ok=True)


def load() -> None:
    """Load the built images from Docker into every node. kind skips images that are already there."""
    built = [target for target in ALL_TARGETS if run(["docker", "images", "--quiet", image_name(target)]).strip()]
    for target in built:
        with step(f"image-load: {target}"):
            run(["kind", "load", "docker-image", image_name(target), "--name", NAME])


def status(paths: Paths) -> list[str]:
    """Return status lines about the cluster."""
    if not exists():
        return [f"no kind cluster called {NAME}"]
    return [f"kubeconfig   {kubeconfig(paths)}", *(f"node         {name}" for name in _list_nodes())]
