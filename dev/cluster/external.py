"""Support for an external cluster named by KUBECONFIG, which is used but never created or deleted."""

from __future__ import annotations

from collections.abc import Sequence

from dev.cluster.command import ClusterError, run
from dev.cluster.images.build import TARGETS, get_registry_name, image_name
from dev.cluster.paths import Paths
from dev.cluster.toolchain import find_or_ensure
from dev.cluster.versions import KUBECTL

REGISTRY = "DISTTRAIN_REGISTRY"
"""The variable that names the registry for an external cluster. There is no default, to avoid foreign images."""


def describe(paths: Paths) -> list[str]:
    """Return status lines about the cluster. Raises ClusterError if it is unreachable."""
    find_or_ensure(paths, (KUBECTL,))
    kubectl = str(paths.bin / "kubectl")
    context = run([kubectl, "config", "current-context"], check=False).strip() or "(no current context)"
    server = run([kubectl, "config", "view", "--minify", "-o", "jsonpath={.clusters[0].cluster.server}"], check=False)
    try:
        nodes = run([kubectl, "get", "nodes", "-o", "name", "--request-timeout=10s"]).split()
    except ClusterError as error:
        raise ClusterError(f"the cluster of KUBECONFIG (context {context}, {server}) is unreachable: {error}") from None
    return [f"context      {context}", f"server       {server}", f"nodes        {len(nodes)}"]


def push_instructions(builder: Sequence[str], registry: str = "") -> str:
    """Return instructions for pushing the images to a registry that the cluster's nodes can reach.

    Args:
        builder: The command that built the images: `docker`, or buildah with its options.
        registry: The registry, or empty to print a placeholder.
    """
    tool = " ".join(builder)
    destination = registry or "REGISTRY"
    lines = ["The nodes of this cluster pull images from a registry. Push both images to yours:"]
    for target in TARGETS:
        lines.append(f"  {tool} tag {image_name(target)} {get_registry_name(destination, target)}")
        lines.append(f"  {tool} push {get_registry_name(destination, target)}")
    if not registry:
        lines.append(
            f"Then set {REGISTRY} to it (for example registry.example.com/team), so that the demo and tests use them."
        )
    return "\n".join(lines)
