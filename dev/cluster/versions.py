"""The Kubernetes versions that the local cluster can run, and where their programs come from.

The default version is downloaded as prebuilt binaries. The newer one is compiled from Go modules, for tests that need
its APIs.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from dev.cluster.paths import LOCKS

VERSION_VARIABLE = "DISTTRAIN_KUBERNETES"
PREBUILT_VERSION = "1.34"
SOURCE_VERSION = "1.37"

KUBERNETES = "1.37.2"
# The staging modules (k8s.io/api, k8s.io/kubectl, …) publish the same release as v0.
KUBERNETES_STAGING = "0.37.2"
MINIMUM_GO = (1, 27)

_KUBERNETES_FLAGS = (
    "-s -w"
    # Without these, the server reports version v0.0.0-master, which kubectl cannot parse.
    f" -X k8s.io/component-base/version.gitVersion=v{KUBERNETES}"
    f" -X k8s.io/component-base/version.gitMajor={KUBERNETES.split('.')[0]}"
    f" -X k8s.io/component-base/version.gitMinor={KUBERNETES.split('.')[1]}"
)


@dataclass(frozen=True, slots=True)
class Tool:
    """A program compiled from a Go module, using either a published command or `go/<name>.go` as its main package."""

    name: str
    version: str
    module: str
    # The package to install. If empty, go/<name>.go is built.
    command: str = ""
    links: tuple[str, ...] = ()  # Additional names for the binary.
    ldflags: str = "-s -w"
    flags: tuple[str, ...] = ()  # Additional arguments of the Go compiler.
    files: tuple[str, ...] = ()  # Folders of the module, such as its CRDs, that are kept next to the binary.
    megabytes: int = 100  # Measured disk usage of the binary, its modules and its build cache.


KUBE = Tool(
    "kube",
    KUBERNETES,
    "k8s.io/kubernetes",
    links=("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "kubelet"),
    ldflags=_KUBERNETES_FLAGS,
    megabytes=4800,
)
KUBECTL = Tool("kubectl", KUBERNETES_STAGING, "k8s.io/kubectl", ldflags=_KUBERNETES_FLAGS, megabytes=400)
ETCD = Tool("etcd", "3.7.3", "go.etcd.io/etcd/server/v3", megabytes=300)
COREDNS = Tool("coredns", "1.15.0", "github.com/coredns/coredns", megabytes=300)
HELM = Tool("helm", "4.3.1", "helm.sh/helm/v4", command="helm.sh/helm/v4/cmd/helm", megabytes=400)
KWOK = Tool("kwok", "0.8.0", "sigs.k8s.io/kwok", command="sigs.k8s.io/kwok/cmd/kwok", megabytes=500)
KUEUE = Tool(
    "kueue",
    "0.19.2",
    "sigs.k8s.io/kueue",
    command="sigs.k8s.io/kueue/cmd/kueue",
    # The scheduler library cannot be built with `go install`. Tests need no optimized code, which compiles slowly.
    flags=("-tags=exclude_scheduler_library", "-gcflags=all=-N -l -dwarf=false"),
    files=("config/components/crd/bases", "config/components/webhook"),
    megabytes=3000,
)
JOBSET = Tool(
    "jobset",
    "0.12.0",  # The version in the recorded comparisons.
    "sigs.k8s.io/jobset",
    command="sigs.k8s.io/jobset",
    files=("config/components/crd/bases", "config/components/webhook"),
    megabytes=1500,
)

CLUSTER_TOOLS = (KUBE, ETCD, COREDNS)
USER_TOOLS = (KUBECTL, HELM)


@dataclass(frozen=True, slots=True)
class Bundle:
    """Prebuilt programs that are installed together from the lock file `dev/locks/<name>.json`."""

    name: str
    description: str
    programs: tuple[str, ...]
    megabytes: int

    @property
    def lock(self) -> Path:
        return LOCKS / f"{self.name}.json"


CLUSTER_BUNDLE = Bundle(
    "cluster", f"Kubernetes {PREBUILT_VERSION}, etcd and CoreDNS", (*KUBE.links, "etcd", "coredns"), 900
)
CLIENT_BUNDLE = Bundle("clients", "kubectl and helm", ("kubectl", "helm"), 200)
LINT_BUNDLE = Bundle("lint", "actionlint and ShellCheck", ("actionlint", "shellcheck"), 100)
PROMETHEUS_BUNDLE = Bundle("prometheus", "Prometheus", ("prometheus",), 200)
STORAGE_BUNDLE = Bundle("storage", "SeaweedFS and rclone", ("weed", "rclone"), 300)


def choose_version(requested: str, running: str | None, *, prebuilt_supported: bool) -> str:
    """Choose the Kubernetes minor version of the local cluster.

    Args:
        requested: Value of DISTTRAIN_KUBERNETES, or "" if it is not set.
        running: Version of the existing cluster, or None if there is none.
        prebuilt_supported: Whether prebuilt binaries exist for this machine.

    Raises:
        ValueError: If the requested version is unavailable or differs from that of the existing cluster.
    """
    available = (PREBUILT_VERSION, SOURCE_VERSION) if prebuilt_supported else (SOURCE_VERSION,)
    if requested and requested not in available:
        raise ValueError(f"{VERSION_VARIABLE} is {requested}, but this machine can run {' or '.join(available)}.")
    if requested and running and requested != running:
        raise ValueError(
            f"{VERSION_VARIABLE} is {requested}, but the existing cluster runs Kubernetes {running}. "
            "Run `make cluster-down` first; this deletes the cluster's jobs and volumes."
        )
    return requested or running or available[0]
