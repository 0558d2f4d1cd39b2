"""Renders the configuration files and Kubernetes objects of the local cluster's components."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import yaml

from dev.cluster import addresses
from dev.cluster.addresses import NodeNet

# Debian's location comes first, then those of other distributions.
CNI_PLUGINS = (Path("/usr/lib/cni"), Path("/opt/cni/bin"), Path("/usr/libexec/cni"))
PAUSE_IMAGE = "local.invalid/disttrain/pause:dev"
CGROUP_ROOT = "disttrain"


def kubeconfig(*, server: str, authority: Path, certificate: Path, key: Path) -> str:
    """Return a kubeconfig that refers to certificate files."""
    return yaml.safe_dump(
        {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "disttrain", "cluster": {"server": server, "certificate-authority": str(authority)}}],
            "users": [{"name": "user", "user": {"client-certificate": str(certificate), "client-key": str(key)}}],
            "contexts": [{"name": "disttrain", "context": {"cluster": "disttrain", "user": "user"}}],
            "current-context": "disttrain",
        },
        sort_keys=False,
    )


def embedded_kubeconfig(pki: Path) -> str:
    """Return the administrator's kubeconfig with embedded certificates, so that it can be copied."""

    def inline(name: str) -> str:
        return base64.b64encode((pki / name).read_bytes()).decode()

    config = yaml.safe_load((pki / "admin.kubeconfig").read_text())
    config["clusters"][0]["cluster"] = {"server": addresses.API, "certificate-authority-data": inline("ca.crt")}
    config["users"][0]["user"] = {
        "client-certificate-data": inline("admin.crt"),
        "client-key-data": inline("admin.key"),
    }
    return yaml.safe_dump(config, sort_keys=False)


def containerd(*, root: Path, state: Path, socket: Path, cni_config: Path, cni_plugins: Path) -> str:
    """Return containerd's config.toml. Version 2 works with containerd 1.6, 1.7 and 2.x."""
    return f"""version = 2
root = "{root}"
state = "{state}"
disabled_plugins = ["io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.zfs",
  "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.aufs",
  "io.containerd.tracing.processor.v1.otlp"]

[grpc]
  address = "{socket}"

[plugins."io.containerd.internal.v1.opt"]
  path = "{state}/opt"

[plugins."io.containerd.grpc.v1.cri"]
  # Root without CAP_SYS_RESOURCE may not lower an oom_score_adj: runc would die with "can't get final child's PID".
  restrict_oom_score_adj = true
  sandbox_image = "{PAUSE_IMAGE}"
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "{cni_plugins}"
    conf_dir = "{cni_config}"
  [plugins."io.containerd.grpc.v1.cri".containerd]
    snapshotter = "overlayfs"
    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
      runtime_type = "io.containerd.runc.v2"
"""


def cni(net: NodeNet, data: Path) -> str:
    """Return the CNI configuration. The ptp plugin routes all pod traffic, so Services work without a bridge."""
    plugin = {
        "type": "ptp",
        "ipMasq": False,
        "ipam": {
            "type": "host-local",
            "dataDir": str(data),
            "ranges": [[{"subnet": net.pods}]],
            "routes": [{"dst": "0.0.0.0/0"}],
        },
    }
    ports = {"type": "portmap", "capabilities": {"portMappings": True}}
    return json.dumps({"cniVersion": "1.0.0", "name": "disttrain", "plugins": [plugin, ports]}, indent=2)


def kubelet(net: NodeNet, *, socket: Path, pki: Path, resolv_conf: Path, cgroup_v1: bool) -> str:
    """Return the kubelet's configuration."""
    config: dict[str, Any] = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": f"/{CGROUP_ROOT}/{net.name}",
        "cgroupsPerQOS": True,
        "enforceNodeAllocatable": [],
        "containerRuntimeEndpoint": f"unix://{socket}",
        "authentication": {
            "anonymous": {"enabled": False},
            "webhook": {"enabled": True},
            "x509": {"clientCAFile": str(pki / "ca.crt")},
        },
        "authorization": {"mode": "Webhook"},
        "tlsCertFile": str(pki / f"{net.name}.crt"),
        "tlsPrivateKeyFile": str(pki / f"{net.name}.key"),
        "clusterDNS": [addresses.DNS_SERVICE],
        "clusterDomain": "cluster.local",
        "resolvConf": str(resolv_conf),
        "failSwapOn": False,
        # Disable eviction and image garbage collection, because a deleted image cannot be pulled again.
        "evictionHard": dict.fromkeys(
            ("memory.available", "nodefs.available", "nodefs.inodesFree", "imagefs.available"), "0%"
        ),
        "imageGCHighThresholdPercent": 100,
        "serializeImagePulls": False,
        # Root without CAP_SYS_RESOURCE may not lower it.
        "oomScoreAdj": 0,
        "maxPods": 110,
        "shutdownGracePeriod": "0s",
    }
    if cgroup_v1:
        config["failCgroupV1"] = False
    return yaml.safe_dump(config, sort_keys=False)


def corefile(kubeconfig_path: Path) -> str:
    """Return the CoreDNS configuration: cluster names only, and no cache, so that new pods resolve immediately."""
    return f""".:53 {{
    bind {addresses.CONTROL_PLANE}
    errors
    kubernetes cluster.local in-addr.arpa ip6.arpa {{
        kubeconfig {kubeconfig_path} disttrain
        pods insecure
        ttl 5
    }}
}}
"""


SHARED_CLASS = "disttrain-shared"
SIZED_CLASS = "disttrain-sized"
READ_ONLY_CLASS = "disttrain-read-only"
PROVISIONER = "disttrain.dev/host-directory"


def storage_classes() -> list[dict[str, Any]]:
    """Return the StorageClasses for shared, size-limited and read-only volumes."""
    purposes = {
        SHARED_CLASS: "a host directory that every node can access; the size is not enforced",
        SIZED_CLASS: "a file system of exactly the requested size, which can fill up",
        READ_ONLY_CLASS: "a read-only file system on which every write fails",
    }
    return [
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {
                "name": name,
                "annotations": {
                    "disttrain.dev/purpose": purpose,
                    "storageclass.kubernetes.io/is-default-class": str(name == SHARED_CLASS).lower(),
                },
            },
            "provisioner": PROVISIONER,
            "reclaimPolicy": "Delete",
            "volumeBindingMode": "Immediate",
        }
        for name, purpose in purposes.items()
    ]


def dns_objects() -> list[dict[str, Any]]:
    """Return the DNS Service and its EndpointSlice, which is static because CoreDNS does not run in a pod."""
    ports = [{"name": "dns", "port": 53, "protocol": "UDP"}, {"name": "dns-tcp", "port": 53, "protocol": "TCP"}]
    labels = {"kubernetes.io/service-name": "kube-dns"}
    return [
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "kube-dns", "namespace": "kube-system"},
            "spec": {"clusterIP": addresses.DNS_SERVICE, "ports": ports},
        },
        {
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": "kube-dns", "namespace": "kube-system", "labels": labels},
            "addressType": "IPv4",
            "ports": ports,
            "endpoints": [{"addresses": [addresses.CONTROL_PLANE], "conditions": {"ready": True}}],
        },
    ]
