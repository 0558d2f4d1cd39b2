"""Starts, stops and inspects the local cluster, whose components run as processes on this machine.

`up` is idempotent: it creates only what is missing, so it also repairs the cluster after a crash.
"""

from __future__ import annotations

import fcntl
import shutil
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from dev.cluster import busybox, cgroups, components, mounts, network, node, render
from dev.cluster.addresses import NodeNet, node_number
from dev.cluster.api import Api, ApiError, Object, get_url_path
from dev.cluster.certificates import CONTROL_PLANE, Authority
from dev.cluster.command import ClusterError
from dev.cluster.paths import Paths
from dev.cluster.processes import Processes
from dev.cluster.progress import print_line, step
from dev.cluster.startup import Startup

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


@contextmanager
def locked(paths: Paths, resource: str = "cluster") -> Iterator[None]:
    """Hold the lock of one resource: "cluster" or "images". Take "cluster" first if you need both."""
    paths.root.mkdir(parents=True, exist_ok=True)
    with (paths.root / f"{resource}.lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print_line(f"  … waiting for another command that is changing the {resource}")
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def up(paths: Paths, nodes: int, version: str, *, control_plane_only: bool = False) -> None:
    """Start whatever is not running, and wait until the nodes are Ready and pods can be created."""
    _reset_after_reboot(paths)
    (paths.cluster / "version").write_text(version)
    nets = [] if control_plane_only else list_nodes_to_start(paths, nodes)
    title = f"control plane and {len(nets)} node{'s' if len(nets) > 1 else ''}" if nets else "control plane"
    with step(title) as current:
        current.note = "files and networks"
        _prepare(paths, nets)
        startup = Startup(Processes(paths.processes), current)
        startup.start(components.etcd(paths))
        startup.start(components.apiserver(paths, version))
        for net in nets:
            startup.start(components.containerd(paths, net))
        api = Api(paths.pki)
        startup.wait("the API server", api.is_ready)
        _start_controllers(paths, api, startup)
        if nets:
            startup.start(components.firewall(paths))
        for net in nets:
            startup.wait(f"containerd of {net.name}", partial(node.is_runtime_ready, paths, net))
            busybox.ensure(paths, net.name)
            startup.start(components.kubelet(paths, net))
            startup.start(components.proxy(paths, net))
        for net in nets:
            startup.wait(f"the kubelet of {net.name}", partial(_is_listening, net.address, components.KUBELET_PORT))
            startup.wait(f"{net.name} to be Ready", partial(_node_is_ready, api, net.name))
        startup.wait("service accounts", partial(_has_default_account, api))
        current.note = "Ready" if startup.num_started else "Ready (already running)"


def down(paths: Paths) -> None:
    """Stop the cluster and delete its state. Tools and images are kept."""
    with step("taking the cluster down") as current:
        processes = Processes(paths.processes)
        for name in node_names(paths):
            current.note = f"pods of {name}"
            node.stop_pods(paths, name, processes)
        current.note = "processes"
        processes.stop(processes.names())
        owns_network = network.owner() in (None, str(paths.root))  # A cluster from another cache may have replaced it.
        if owns_network:
            cgroups.kill(render.CGROUP_ROOT)
        current.note = "mounts, networks, control groups"
        mounts.unmount_all(paths.cluster)
        if owns_network:
            network.remove_all()
            cgroups.remove(render.CGROUP_ROOT)
            mounts.remove_mount_points()  # Removing them would unmount them in the nodes of another running cluster.
        if paths.cluster.exists():
            shutil.rmtree(paths.cluster)
        current.note = f"tools and images are kept in {paths.root}"


def remove_node(paths: Paths, net: NodeNet) -> None:
    """Remove one node. Controllers move or delete its pods."""
    with step(f"removing {net.name}"):
        processes = Processes(paths.processes)
        node.stop_pods(paths, net.name, processes)
        node.stop(net.name, processes)
        mounts.unmount_all(paths.node(net.name))
        network.remove_node(net)
        cgroups.remove(f"{render.CGROUP_ROOT}/{net.name}")
        shutil.rmtree(paths.node(net.name))
        with suppress(ApiError):
            Api(paths.pki).request("DELETE", get_url_path("Node", net.name))


def node_names(paths: Paths) -> list[str]:
    """Return the names of the existing nodes in numerical order."""
    folder = paths.cluster / "nodes"
    return sorted((entry.name for entry in folder.iterdir()), key=node_number) if folder.is_dir() else []


def list_nodes_to_start(paths: Paths, nodes: int) -> list[NodeNet]:
    """Return the first `nodes` nodes and every other one that exists, whose processes may have stopped."""
    numbers = {*range(1, nodes + 1), *map(node_number, node_names(paths))}
    return [NodeNet(number) for number in sorted(numbers)]


def was_started(paths: Paths) -> bool:
    """Return whether a local cluster exists, whether it is running or broken."""
    return (paths.cluster / "boot-id").exists()


def read_version(paths: Paths) -> str | None:
    """Return the Kubernetes minor version of the cluster that was started since the last boot, if any."""
    if not was_started(paths) or (paths.cluster / "boot-id").read_text() != BOOT_ID.read_text():
        return None
    recorded = paths.cluster / "version"
    return recorded.read_text() if recorded.exists() else None


def status(paths: Paths) -> list[str]:
    """Return status lines about the processes and nodes."""
    processes = Processes(paths.processes)
    if not processes.names():
        return ["no cluster is running"]
    lines = [f"kubeconfig   {paths.kubeconfig}", f"kubernetes   {read_version(paths)}"]
    for name in processes.names():
        pid = processes.pid(name)
        lines.append(f"process      {name:24} {f'pid {pid}' if pid else 'DEAD: run `up` to repair'}")
    api = Api(paths.pki)
    if not api.is_ready():
        return [*lines, "API server   unreachable"]
    for item in api.get(get_url_path("Node"))["items"]:
        name = item["metadata"]["name"]
        suffix = (
            " (partitioned)" if name in node_names(paths) and network.is_partitioned(NodeNet(node_number(name))) else ""
        )
        lines.append(f"node         {name:24} {'Ready' if _is_ready(item) else 'NotReady'}{suffix}")
    return lines


def claim_machine(paths: Paths) -> None:
    """Make sure that no other cluster uses this machine's addresses and namespace names.

    The network of a dead cluster is removed, because its routes would capture traffic for pods with the same addresses.

    Raises:
        ClusterError: A cluster from another cache directory is still running.
    """
    owner = network.owner()
    if not network.list_namespaces() or (owner == str(paths.root) and (paths.cluster / "etcd").exists()):
        return
    if network.list_pids():
        raise ClusterError(
            f"another disttrain cluster is running on this machine, from {owner or 'an unknown cache'}. "
            f"Stop it first: DISTTRAIN_CACHE={owner or '…'} make cluster-down"
        )
    print_line(f"  removing the network of an earlier cluster ({owner or 'unknown'})")
    cgroups.kill(render.CGROUP_ROOT)
    network.remove_all()


def _reset_after_reboot(paths: Paths) -> None:
    """Delete state from before the last reboot, whose processes, mounts and namespaces no longer exist."""
    boot_file = paths.cluster / "boot-id"
    boot = BOOT_ID.read_text()
    if paths.cluster.exists() and (not boot_file.exists() or boot_file.read_text() != boot):
        print_line("  removing the state of an earlier boot or an interrupted start")
        down(paths)
    paths.cluster.mkdir(parents=True, exist_ok=True)
    boot_file.write_text(boot)


def _prepare(paths: Paths, nets: Sequence[NodeNet]) -> None:
    mounts.ensure_bind(paths.cluster, "private")
    mounts.ensure_bind(paths.volumes, "shared")
    authority = Authority(paths.pki)
    authority.ensure_service_account_key()
    for identity in CONTROL_PLANE:
        authority.ensure(identity)
    paths.kubeconfig.write_text(render.embedded_kubeconfig(paths.pki))
    paths.kubeconfig.chmod(0o600)
    (paths.cluster / "Corefile").write_text(render.corefile(paths.pki / "admin.kubeconfig"))
    cgroups.make(cgroups.SYSTEM)
    network.ensure_hub(str(paths.root))
    for net in nets:
        node.prepare(paths, net, authority)


def _start_controllers(paths: Paths, api: Api, startup: Startup) -> None:
    """Start the remaining components. The controller manager exits if the API server is not ready yet."""
    for component in (components.controller_manager(paths), components.scheduler(paths), components.coredns(paths)):
        startup.start(component)
    for obj in (*render.storage_classes(), *render.dns_objects()):
        api.apply(obj)
    startup.start(components.provisioner(paths))


def _is_listening(address: str, port: int) -> bool:
    """Return whether the port accepts connections. A node stays Ready for a while after its kubelet crashes."""
    with suppress(OSError), socket.create_connection((address, port), timeout=1):
        return True
    return False


def _node_is_ready(api: Api, name: str) -> bool:
    try:
        return _is_ready(api.get(get_url_path("Node", name)))
    except ApiError:
        return False


def _is_ready(item: Object) -> bool:
    """Return whether the node is Ready and has lost its not-ready taint, so that pods can be scheduled."""
    conditions = item.get("status", {}).get("conditions", [])
    ready = any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)
    return ready and not any(
        t["key"].startswith("node.kubernetes.io/not-ready") for t in item["spec"].get("taints", [])
    )


def _has_default_account(api: Api) -> bool:
    try:
        api.get("/api/v1/namespaces/default/serviceaccounts/default")
    except ApiError:
        return False
    return True
