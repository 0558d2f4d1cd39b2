"""The command line of each process in the local cluster. `processes` starts them."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path

from dev.cluster import addresses
from dev.cluster.addresses import NodeNet
from dev.cluster.paths import REPOSITORY, Paths
from dev.cluster.versions import PREBUILT_VERSION

ETCD = "http://127.0.0.1:2379"
KUBELET_PORT = 10250


@dataclass(frozen=True, slots=True)
class Component:
    """A process to run, with its log file and the network and mount namespaces that it enters."""

    name: str
    argv: tuple[str, ...]
    log: Path
    network: str = addresses.CONTROL_PLANE_NAMESPACE
    mounts: Path | None = None
    env: tuple[tuple[str, str], ...] = ()
    cwd: Path | None = None


def etcd(paths: Paths) -> Component:
    """Return a single etcd member without fsync. Its state is disposable, and a slow disk must not stall it."""
    argv = (
        str(paths.bin / "etcd"),
        f"--data-dir={paths.cluster / 'etcd'}",
        f"--listen-client-urls={ETCD}",
        f"--advertise-client-urls={ETCD}",
        "--listen-peer-urls=http://127.0.0.1:2380",
        "--unsafe-no-fsync",
        "--quota-backend-bytes=4294967296",
        "--log-level=warn",
    )
    return Component("etcd", argv, paths.logs / "etcd.log")


def make_storage_flags(version: str) -> tuple[str, ...]:
    """Return the API server flags that the etcd of this Kubernetes version requires."""
    # WatchList needs etcd 3.4.31, and the prebuilt etcd is older. Every watch without a resourceVersion would fail.
    return ("--feature-gates=WatchList=false",) if version == PREBUILT_VERSION else ()


def apiserver(paths: Paths, version: str) -> Component:
    """Return the API server, which is reachable from the host and from every node."""
    pki = paths.pki
    argv = (
        str(paths.bin / "kube-apiserver"),
        f"--etcd-servers={ETCD}",
        f"--secure-port={addresses.API_PORT}",
        "--bind-address=0.0.0.0",
        f"--advertise-address={addresses.CONTROL_PLANE}",
        f"--client-ca-file={pki / 'ca.crt'}",
        f"--tls-cert-file={pki / 'apiserver.crt'}",
        f"--tls-private-key-file={pki / 'apiserver.key'}",
        "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
        f"--service-account-signing-key-file={pki / 'service-accounts.key'}",
        f"--service-account-key-file={pki / 'service-accounts.pub'}",
        f"--kubelet-certificate-authority={pki / 'ca.crt'}",
        f"--kubelet-client-certificate={pki / 'apiserver-kubelet.crt'}",
        f"--kubelet-client-key={pki / 'apiserver-kubelet.key'}",
        # Node names are not in DNS, so logs and exec must use the address.
        "--kubelet-preferred-address-types=InternalIP",
        f"--service-cluster-ip-range={addresses.SERVICES}",
        "--authorization-mode=Node,RBAC",
        "--allow-privileged=true",
        "--enable-admission-plugins=NodeRestriction",
        # The hub has no kube-proxy, so webhooks are called by pod address.
        "--enable-aggregator-routing=true",
        # With one worker, deleting a namespace of 1,000 pods takes a minute.
        "--delete-collection-workers=8",
        "--profiling=false",
        *make_storage_flags(version),
    )
    return Component("apiserver", argv, paths.logs / "apiserver.log")


def controller_manager(paths: Paths) -> Component:
    """Return the controller manager. It allocates no pod CIDRs, because they follow from the node number."""
    config = paths.pki / "controller-manager.kubeconfig"
    argv = (
        str(paths.bin / "kube-controller-manager"),
        *(f"--{name}={config}" for name in ("kubeconfig", "authentication-kubeconfig", "authorization-kubeconfig")),
        f"--service-account-private-key-file={paths.pki / 'service-accounts.key'}",
        f"--root-ca-file={paths.pki / 'ca.crt'}",
        "--use-service-account-credentials=true",
        "--leader-elect=false",
        "--allocate-node-cidrs=false",
        "--kube-api-qps=200",
        "--kube-api-burst=400",
    )
    return Component("controller-manager", argv, paths.logs / "controller-manager.log")


def scheduler(paths: Paths) -> Component:
    """Return the scheduler, with rate limits high enough for 1,000 pods at once."""
    config = paths.pki / "scheduler.kubeconfig"
    argv = (
        str(paths.bin / "kube-scheduler"),
        *(f"--{name}={config}" for name in ("kubeconfig", "authentication-kubeconfig", "authorization-kubeconfig")),
        "--leader-elect=false",
        "--kube-api-qps=200",
        "--kube-api-burst=400",
    )
    return Component("scheduler", argv, paths.logs / "scheduler.log")


def coredns(paths: Paths) -> Component:
    """Return the cluster's DNS server."""
    argv = (str(paths.bin / "coredns"), "-conf", str(paths.cluster / "Corefile"))
    return Component("coredns", argv, paths.logs / "coredns.log")


def provisioner(paths: Paths) -> Component:
    """Return the volume provisioner."""
    return _make_python_component(paths, "provisioner")


def firewall(paths: Paths) -> Component:
    """Return the process that enforces NetworkPolicies on all nodes."""
    return _make_python_component(paths, "firewall")


def _make_python_component(paths: Paths, name: str) -> Component:
    """Return a module of this package, which runs from the checkout with the current interpreter."""
    argv = (sys.executable, "-m", f"dev.cluster.{name}")
    env = (("DISTTRAIN_CACHE", str(paths.root)), ("PYTHONDONTWRITEBYTECODE", "1"))
    return Component(name, argv, paths.logs / f"{name}.log", env=env, cwd=REPOSITORY)


def kwok(paths: Paths, flags: tuple[str, ...]) -> Component:
    """Return KWOK, which simulates the kubelets of annotated nodes without running containers."""
    argv = (str(paths.bin / "kwok"), f"--kubeconfig={paths.pki / 'admin.kubeconfig'}", *flags)
    return Component("kwok", argv, paths.logs / "kwok.log")


def containerd(paths: Paths, net: NodeNet) -> Component:
    """Return the container runtime of a node."""
    folder = paths.node(net.name)
    argv = ("containerd", "--config", str(folder / "containerd" / "config.toml"))
    return Component(f"{net.name}-containerd", argv, folder / "containerd.log", net.namespace, folder / "mounts")


def kubelet(paths: Paths, net: NodeNet) -> Component:
    """Return the kubelet of a node."""
    folder = paths.node(net.name)
    argv = (
        str(paths.bin / "kubelet"),
        f"--config={folder / 'kubelet.yaml'}",
        f"--kubeconfig={paths.pki / f'{net.name}.kubeconfig'}",
        f"--root-dir={folder / 'kubelet'}",
        f"--cert-dir={folder / 'kubelet' / 'pki'}",
        f"--hostname-override={net.name}",
        f"--node-ip={net.address}",
    )
    return Component(f"{net.name}-kubelet", argv, folder / "kubelet.log", net.namespace, folder / "mounts")


def proxy(paths: Paths, net: NodeNet) -> Component:
    """Return the kube-proxy of a node. It leaves the conntrack limits alone, because they belong to the host."""
    argv = (
        str(paths.bin / "kube-proxy"),
        f"--kubeconfig={paths.pki / 'proxy.kubeconfig'}",
        f"--hostname-override={net.name}",
        "--proxy-mode=iptables",
        f"--cluster-cidr={addresses.PODS}",
        "--conntrack-max-per-core=0",
        "--conntrack-tcp-timeout-established=0",
        "--conntrack-tcp-timeout-close-wait=0",
        "--iptables-min-sync-period=50ms",
    )
    return Component(f"{net.name}-proxy", argv, paths.node(net.name) / "proxy.log", net.namespace)
