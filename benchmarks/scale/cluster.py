"""A private control plane with KWOK's fake nodes, and the controllers that the benchmark compares on it."""

from __future__ import annotations

import base64
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import yaml

from benchmarks.jobset import configure_jobset
from dev.access import REPOSITORY
from dev.cluster import kwok, toolchain
from dev.cluster.paths import current_paths
from dev.ports import allocate_ports
from support.harness.apiserver import ApiServer, run_empty_server
from support.helm import CHART, IMAGE, Helm

SYSTEM_NAMESPACE = "disttrain-system"
RATE_LIMITS = ("--kube-api-qps=2000", "--kube-api-burst=4000")
"""Far above what the API server can do on one machine, so that no client waits for its own limit."""


class Cluster:
    """The running control plane. `processes` has each program by name, for its CPU time and memory."""

    def __init__(self, server: ApiServer, stack: ExitStack) -> None:
        self.server = server
        self.processes = {"API server": psutil.Process(server.api.pid), "etcd": psutil.Process(server.etcd.pid)}
        self.stream_port, self.health_port = allocate_ports(2)
        self.stream_host = ""
        """The name in the operator's certificate."""
        self.tls_dir = server.folder / "tls"
        self._stack = stack
        self._kubeconfig = f"--kubeconfig={server.kubeconfig('admin')}"

    def start(self, name: str, argv: Sequence[str | Path], env: Mapping[str, str] | None = None) -> None:
        """Start a program that runs until the cluster stops. Its log is in the server's folder."""
        with (self.server.folder / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(argv, env={**os.environ, **(env or {})}, stdout=log, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        self.processes[name] = psutil.Process(process.pid)

    def start_nodes(self, count: int) -> None:
        """Start the controller manager, the scheduler and KWOK with `count` nodes of 500 pods each."""
        tools = current_paths().bin
        common = (self._kubeconfig, "--leader-elect=false", "--secure-port=0", *RATE_LIMITS)
        self.start("controllers", [tools / "kube-controller-manager", *common, "--concurrent-job-syncs=16"])
        self.start("scheduler", [tools / "kube-scheduler", *common])
        self.start("KWOK", [tools / "kwok", self._kubeconfig, *kwok.FLAGS])
        self.server.apply(*(kwok.fake_node(number) for number in range(count)))

    def start_operator(self, program: Sequence[str] = ("-m", "disttrain_operator")) -> None:
        """Install the chart with its defaults, and run the operator with the Deployment's settings and account."""
        helm = Helm(self.server.kubeconfig("admin"), SYSTEM_NAMESPACE)
        helm("install", "disttrain", str(CHART), IMAGE, "--create-namespace")
        deployment = helm.request("GET", f"/apis/apps/v1/namespaces/{SYSTEM_NAMESPACE}/deployments/disttrain")
        pod = deployment["spec"]["template"]["spec"]
        self.tls_dir.mkdir()
        secret = next(volume["secret"]["secretName"] for volume in pod["volumes"] if volume["name"] == "tls")
        for name, data in helm.read_secret(secret).items():
            (self.tls_dir / name).write_bytes(base64.b64decode(data))
        token = self.server.kubectl(
            "create", "token", pod["serviceAccountName"], "-n", SYSTEM_NAMESPACE, "--duration=6h"
        )
        config = yaml.safe_load(self.server.kubeconfig("admin").read_text())
        config["users"][0]["user"]["token"] = token.strip()
        (kubeconfig := self.server.folder / "account.kubeconfig").write_text(json.dumps(config))
        env = {variable["name"]: variable.get("value", "") for variable in pod["containers"][0]["env"]} | {
            "KUBECONFIG": str(kubeconfig),
            "PYTHONPATH": f"{REPOSITORY / 'operator'}:{REPOSITORY / 'trainer_image'}",
            "DISTTRAIN_OPERATOR_NAMESPACE": SYSTEM_NAMESPACE,
            "DISTTRAIN_STREAM_PORT": str(self.stream_port),
            "DISTTRAIN_HEALTH_PORT": str(self.health_port),
            "DISTTRAIN_TLS_DIR": str(self.tls_dir),
        }
        self.stream_host = env["DISTTRAIN_STREAM_URL"].removeprefix("wss://").partition(":")[0]
        self.start("operator", [sys.executable, *program], env)

    def start_jobset(self) -> None:
        """Run JobSet with its rate limits raised."""
        folder = self.server.folder / "jobset"
        folder.mkdir()
        objects, command = configure_jobset(folder)
        self.server.apply(*objects)
        self.start("JobSet", [*command, self._kubeconfig, *RATE_LIMITS])

    def read_cpu_seconds(self) -> dict[str, float]:
        """Return the CPU time that each program has used so far."""
        return {name: sum(process.cpu_times()[:2]) for name, process in self.processes.items()}

    def read_version(self) -> str:
        """Return the minor version of Kubernetes."""
        return toolchain.read_linked_version(current_paths())


@contextmanager
def run_cluster(folder: Path) -> Iterator[Cluster]:
    """Run an API server with a temporary etcd. Every program that the cluster starts is stopped with it."""
    with ExitStack() as stack:
        yield Cluster(stack.enter_context(run_empty_server(folder)), stack)
