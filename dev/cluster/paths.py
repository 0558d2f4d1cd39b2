"""The locations of the cluster's state, tools and images. All are in one cache directory outside the checkout."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

# The checkout, which contains the Dockerfile and the build inputs.
REPOSITORY = Path(__file__).resolve().parents[2]
# The Go main packages of the tools that are compiled from source.
GO_SOURCES = Path(__file__).resolve().parent / "go"
# The conda-forge lock files.
LOCKS = REPOSITORY / "dev" / "locks"
# The path of a Unix socket is limited to 107 characters, including the longest one below the root.
MAX_ROOT_LENGTH = 107 - len("/cluster/nodes/node-99/containerd/containerd.sock.ttrpc")


@dataclass(frozen=True, slots=True)
class Paths:
    """The paths below one root: `~/.cache/disttrain`, or DISTTRAIN_CACHE."""

    root: Path

    @classmethod
    def from_env(cls, env: Mapping[str, str]) -> Paths:
        """Read the root from the environment. Raises ValueError if it is too long for socket paths."""
        base = Path(env.get("XDG_CACHE_HOME") or Path(env.get("HOME", "/root")) / ".cache")
        root = Path(env.get("DISTTRAIN_CACHE") or base / "disttrain")
        if len(str(root)) > MAX_ROOT_LENGTH:
            raise ValueError(f"{root} is too long for unix sockets: set DISTTRAIN_CACHE to a shorter path")
        return cls(root)

    @property
    def bin(self) -> Path:
        """Symbolic links to the current version of every tool, to be put on PATH."""
        return self.root / "bin"

    @property
    def go_work(self) -> Path:
        """Go's module and build caches, which exist only while tools are compiled."""
        return self.root / "go-work"

    @property
    def cluster(self) -> Path:
        """The state of the running cluster, which `down` deletes."""
        return self.root / "cluster"

    @property
    def stores(self) -> Path:
        """The nodes' image stores. They survive `down`, because filling them is slow."""
        return self.root / "stores"

    @property
    def kubeconfig(self) -> Path:
        """The administrator's kubeconfig for use on the host."""
        return self.cluster / "kubeconfig"

    @property
    def pki(self) -> Path:
        """Certificates, keys and the components' kubeconfigs."""
        return self.cluster / "pki"

    @property
    def logs(self) -> Path:
        """One log file per process of the control plane."""
        return self.cluster / "logs"

    @property
    def processes(self) -> Path:
        """One PID file per started process."""
        return self.cluster / "processes"

    @property
    def volumes(self) -> Path:
        """The persistent volumes, one directory each."""
        return self.cluster / "volumes"

    @property
    def images(self) -> Path:
        """Buildah's storage and the records of the last builds."""
        return self.root / "images"

    def node(self, name: str) -> Path:
        """Return the state directory of a node."""
        return self.cluster / "nodes" / name

    def store(self, node: str) -> Path:
        """Return the image store (containerd's root) of a node."""
        return self.stores / node

    def socket(self, node: str) -> Path:
        """Return the socket of a node's containerd."""
        return self.node(node) / "containerd" / "containerd.sock"

    def tool(self, name: str, version: str) -> Path:
        """Return the path of a compiled tool."""
        return self.root / name / version / name


def current_paths() -> Paths:
    """Return the paths for this process's environment."""
    return Paths.from_env(os.environ)
