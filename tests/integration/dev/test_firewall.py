"""Tests the local cluster's NetworkPolicy rules with real packets, in network namespaces of their own."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from dev.cluster.command import run
from dev.cluster.firewall import Mirror
from dev.cluster.policies import Endpoint, parse_endpoint, render_rules
from disttrain_operator.manifests.network_policy import build_network_policy_spec
from support.raw_objects import make_parsed_job

JOB = {"disttrain.dev/job": "mnist"}
PODS = {
    "worker": Endpoint("team", "node-1", "198.19.1.2", JOB, {("metrics", "TCP"): 9090}),
    "peer": Endpoint("team", "node-1", "198.19.1.3", JOB, {}),
    "other job": Endpoint("team", "node-1", "198.19.1.4", {"disttrain.dev/job": "other"}, {}),
    "same label": Endpoint("monitoring", "node-1", "198.19.1.5", JOB, {}),
}
NAMESPACES = {"team": {}, "monitoring": {"role": "monitoring"}}
STORE, METRICS = 29501, 9090
LISTEN = f"import socket; s = [socket.create_server(('', p)) for p in {STORE, METRICS}]; print(flush=True); input()"
CONNECT = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), 0.5)"


class Node:
    """A network namespace that routes between those of `PODS`. Each one ends with its process."""

    def __init__(self, processes: ExitStack) -> None:
        self._pids = {}
        for name in ("node", *PODS):
            argv = ["unshare", "--net", sys.executable, "-S", "-c", LISTEN]
            process = processes.enter_context(subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            processes.callback(process.kill)
            assert process.stdout.readline()
            self._pids[name] = process.pid
        self._run("node", "sysctl -qw net.ipv4.ip_forward=1")
        for number, (name, pod) in enumerate(PODS.items()):
            self._run("node", f"ip link add pod{number} up type veth peer name eth0 netns {self._pids[name]}")
            self._run("node", f"ip address add 198.19.1.1 peer {pod.address} dev pod{number}")
            self._run(name, f"ip address add {pod.address} peer 198.19.1.1 dev eth0")
            self._run(name, "ip link set eth0 up")
            self._run(name, "ip route add default via 198.19.1.1")

    def enforce(self, *specs: dict[str, Any]) -> None:
        policies = [{"metadata": {"namespace": "team"}, "spec": spec} for spec in specs]
        self._run("node", "iptables-restore --noflush", render_rules("node-1", policies, [*PODS.values()], NAMESPACES))

    def can_connect(self, source: str, destination: str, port: int) -> bool:
        argv = [sys.executable, "-S", "-c", CONNECT, PODS[destination].address, str(port)]
        return subprocess.run([*self._enter(source), *argv], capture_output=True).returncode == 0

    def _run(self, name: str, command: str, stdin: str | None = None) -> None:
        run([*self._enter(name), *command.split()], stdin=stdin)

    def _enter(self, name: str) -> list[str]:
        return ["nsenter", "--net", f"--target={self._pids[name]}"]


@pytest.fixture
def node() -> Iterator[Node]:
    if os.geteuid() != 0 or not shutil.which("iptables-restore"):
        pytest.skip("the local cluster's network needs root and iptables")
    with ExitStack() as processes:
        yield Node(processes)


def test_rules_drop_what_policies_do_not_allow(node: Node) -> None:
    job = make_parsed_job()
    monitoring = {"matchExpressions": [{"key": "role", "operator": "In", "values": ["monitoring"]}]}
    exception = {"from": [{"namespaceSelector": monitoring}], "ports": [{"port": "metrics"}]}
    node.enforce(build_network_policy_spec(replace(job, status=replace(job.status, incarnation=1)), [exception]))
    assert [
        name for name in ("peer", "other job", "same label", "node") if node.can_connect(name, "worker", STORE)
    ] == [
        "peer",
        "node",
    ]
    assert node.can_connect("same label", "worker", METRICS) and not node.can_connect("other job", "worker", METRICS)
    assert node.can_connect("worker", "other job", STORE), "replies pass"

    block = {"ipBlock": {"cidr": "198.19.0.0/16", "except": ["198.19.1.3/32"]}}
    egress = [{"to": [block], "ports": [{"port": 29500, "endPort": 29599}]}]
    node.enforce({"podSelector": {}, "policyTypes": ["Egress"], "egress": egress})
    assert node.can_connect("other job", "worker", STORE), "the previous rules are gone"
    assert not node.can_connect("other job", "worker", METRICS) and not node.can_connect("other job", "peer", STORE)


def make_pod(uid: str, address: str | None, phase: str = "Running") -> dict[str, Any]:
    spec = {"nodeName": "node-1", "containers": [{}]}
    return {"metadata": {"uid": uid, "namespace": "team"}, "spec": spec, "status": {"podIP": address, "phase": phase}}


def test_mirror_keeps_pods_that_have_their_own_address() -> None:
    pods = [make_pod("ends", "198.19.1.2"), make_pod("deleted", "198.19.1.3"), make_pod("starts", None)]
    events = [
        {"type": "MODIFIED", "object": make_pod("ends", "198.19.1.2", "Succeeded")},
        {"type": "DELETED", "object": pods[1]},
        {"type": "MODIFIED", "object": make_pod("starts", "198.19.1.4")},
        {"type": "ADDED", "object": make_pod("host network", "198.18.1.2")},
    ]
    listing = {"items": pods, "metadata": {"resourceVersion": "1"}}
    mirror = Mirror(
        SimpleNamespace(get=lambda _: listing, watch=lambda *_: events), "", parse_endpoint, threading.Event()
    )
    mirror._list_and_watch()
    assert [pod.address for pod in mirror.list_items()] == ["198.19.1.4"]
