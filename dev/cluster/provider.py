"""Selects the cluster that the development commands use. Does no I/O: `cli` inspects the machine."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

NO_CONTAINERS_EXIT_CODE = 77
"""The exit code of `python -m dev.cluster check` where containers cannot start. Automake uses it for a skipped test."""


class Provider(StrEnum):
    """The kinds of cluster that the commands can use."""

    EXTERNAL = "external"  # Named by KUBECONFIG. It is never created or deleted.
    KIND = "kind"  # Runs in Docker.
    LOCAL = "local"  # Runs directly on this machine.


@dataclass(frozen=True, slots=True)
class HostState:
    """The environment variables and programs that determine the provider."""

    kubeconfig: str  # The value of KUBECONFIG, or empty.
    managed_kubeconfigs: tuple[Path, ...]  # The files that these commands write themselves.
    docker_engine: bool
    kind: bool
    local_started: bool  # The local cluster was started and not taken down.
    override: str = ""  # The value of DISTTRAIN_CLUSTER.


@dataclass(frozen=True, slots=True)
class ProviderChoice:
    """The selected provider and the reason, which is shown to the user."""

    provider: Provider
    reason: str


def choose_provider(host: HostState) -> ProviderChoice:
    """Prefer the override, KUBECONFIG, a started local cluster, kind and a new local cluster, in that order.

    ~/.kube/config is never read. Raises ValueError if the override is invalid.
    """
    if host.override:
        if host.override not in set(Provider):
            raise ValueError(f"DISTTRAIN_CLUSTER={host.override}: it must be one of {', '.join(Provider)}")
        if host.override == Provider.EXTERNAL and not host.kubeconfig:
            raise ValueError("DISTTRAIN_CLUSTER=external requires KUBECONFIG to be set")
        return ProviderChoice(Provider(host.override), "set by DISTTRAIN_CLUSTER")
    managed = {str(path) for path in host.managed_kubeconfigs}
    if host.kubeconfig and host.kubeconfig not in managed:
        return ProviderChoice(Provider.EXTERNAL, f"KUBECONFIG={host.kubeconfig}")
    if host.local_started:
        return ProviderChoice(Provider.LOCAL, "already started on this machine")
    if host.docker_engine and host.kind:
        return ProviderChoice(Provider.KIND, "Docker and kind are installed")
    missing = "kind" if host.docker_engine else "Docker"
    return ProviderChoice(Provider.LOCAL, f"KUBECONFIG is not set and {missing} is not available")
