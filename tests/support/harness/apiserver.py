"""A real kube-apiserver with its etcd, on loopback, for one test run: no kubelet, no controllers, nobody else's operator.

Tests play the kubelet. The operator under test has exactly the rights of the Helm chart.
"""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from dev.access import environment
from dev.cluster.components import make_storage_flags
from dev.cluster.paths import current_paths
from dev.cluster.toolchain import read_linked_version
from dev.cluster.versions import PREBUILT_VERSION

REPOSITORY = Path(__file__).resolve().parents[3]
OPERATOR = "operator"
START_SECONDS = 180
BETA_MUTATING_POLICIES = (
    "--feature-gates=MutatingAdmissionPolicy=true",
    "--runtime-config=admissionregistration.k8s.io/v1beta1=true",
)
NOBODY = "0"
"""No member of an etcd."""


def find_missing_binaries() -> str | None:
    """Why there can be none."""
    lacking = [t for t in ("etcd", "kube-apiserver", "kubectl", "helm") if not (current_paths().bin / t).exists()]
    folder = current_paths().bin
    return (
        f"no {', '.join(lacking)} in {folder}: `make cluster-up` installs them for the local cluster"
        if lacking
        else None
    )


def require_binaries() -> None:
    """Only with our own cluster its servers are built. Elsewhere the test is skipped; here their absence is a failure."""
    if (reason := find_missing_binaries()) is None:
        return
    if environment()["KUBECONFIG"] != str(current_paths().kubeconfig):
        pytest.skip(reason)
    pytest.fail(reason, pytrace=False)


class Part:
    """One of its processes, which a story may disturb."""

    def __init__(self, command: list[str], log: Path) -> None:
        self.command, self.log = command, log
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(self.command, stdout=log, stderr=subprocess.STDOUT)

    @property
    def ended(self) -> bool:
        return self._process is None or self._process.poll() is not None

    def signal(self, number: int) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    def kill(self) -> None:
        """Nothing of it is kept: no need to be gentle."""
        if self._process is not None:
            self._process.kill()
            self._process.wait(20)

    def revive(self) -> None:
        """Whatever was done to it."""
        if self.ended:
            self.start()
        else:
            self.signal(signal.SIGCONT)


class Member(Part):
    """One of the processes that are etcd together: one, or an odd number of which most must live."""

    def __init__(self, folder: Path, number: int, client: int, peer: int) -> None:
        self.folder, self.name, self.port = folder, f"etcd-{number}", client
        self.url, self.peer_url = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
        super().__init__([], folder / f"{self.name}.log")

    @property
    def data(self) -> Path:
        """All that it knows."""
        return self.folder / self.name

    def join(self, members: Sequence[Member]) -> None:
        """Before it is started."""
        cluster = ",".join(f"{m.name}={m.peer_url}" for m in members)
        self.command = [
            str(current_paths().bin / "etcd"), f"--name={self.name}", f"--data-dir={self.data}", f"--listen-client-urls={self.url}",
            f"--advertise-client-urls={self.url}", f"--listen-peer-urls={self.peer_url}",
            f"--initial-advertise-peer-urls={self.peer_url}", f"--initial-cluster={cluster}", "--unsafe-no-fsync", "--log-level=error",
        ]  # fmt: skip

    def leads(self) -> bool:
        """By its own word."""
        own, leader = self._standing()
        return leader != NOBODY and own == leader

    def follows(self) -> bool:
        """It is there, and knows another one that leads."""
        own, leader = self._standing()
        return leader != NOBODY and own != leader

    def _standing(self) -> tuple[str, str]:
        """Itself, and who leads as far as it knows."""
        try:
            with urllib.request.urlopen(f"{self.url}/v3/maintenance/status", b"{}", timeout=2) as answer:
                said = json.load(answer)
        except OSError:
            return NOBODY, NOBODY
        return said["header"]["member_id"], said.get("leader", NOBODY)


@dataclass(frozen=True)
class ApiServer:
    """Where it is and how to get in."""

    folder: Path
    port: int
    members: tuple[Member, ...]
    api: Part

    @property
    def etcd(self) -> Member:
        """The only one."""
        (member,) = self.members
        return member

    def ready(self) -> None:
        """Wait until it answers."""
        deadline = time.monotonic() + START_SECONDS
        while "ok" not in self.kubectl("get", "--raw", "/readyz", check=False):
            if all(m.ended for m in self.members) or self.api.ended or time.monotonic() > deadline:
                tail = self.api.log.read_text(errors="replace")[-3000:]
                raise AssertionError(f"the API server did not start: {tail}")
            time.sleep(0.3)

    def revive(self) -> None:
        """All of it, for the next story: the last one may have failed in the middle of an outage."""
        for part in (*self.members, self.api):
            part.revive()
        self.ready()

    def kubeconfig(self, user: str) -> Path:
        """For `admin`, or for `operator` with the chart's rights."""
        file = self.folder / f"{user}.kubeconfig"
        cluster = {"server": f"https://127.0.0.1:{self.port}", "insecure-skip-tls-verify": True}
        config = {
            "apiVersion": "v1", "kind": "Config", "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "k", "user": "u"}}],
            "clusters": [{"name": "k", "cluster": cluster}],
            "users": [{"name": "u", "user": {"token": f"{user}-token"}}],
        }  # fmt: skip
        file.write_text(yaml.safe_dump(config))
        return file

    def kubectl(self, *args: str, text: str | None = None, check: bool = True) -> str:
        """As admin."""
        command = [str(current_paths().bin / "kubectl"), "--kubeconfig", str(self.kubeconfig("admin")), *args]
        done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=60)
        if check and done.returncode:
            raise AssertionError(f"{' '.join(args)}: {done.stderr}")
        return done.stdout + (done.stderr if not check else "")

    def apply(self, *objects: dict[str, Any]) -> None:
        self.kubectl("apply", "--server-side", "-f", "-", text=yaml.safe_dump_all(objects))


@contextmanager
def run_server(folder: Path, members: int = 1) -> Iterator[ApiServer]:
    """Started, with the CRD and the chart's rights in it; ended afterwards."""
    with run_empty_server(folder, members) as server:
        _prepare(server)
        yield server


@contextmanager
def run_empty_server(folder: Path, members: int = 1) -> Iterator[ApiServer]:
    """Started, with nothing of ours in it; ended afterwards."""
    port, *others = free_ports(1 + 2 * members)
    etcd = tuple(Member(folder, n, *others[2 * n : 2 * n + 2]) for n in range(members))
    for member in etcd:
        member.join(etcd)
    server = ApiServer(
        folder, port, etcd, Part(apiserver(folder, [m.url for m in etcd], port), folder / "apiserver.log")
    )
    key = ec.generate_private_key(ec.SECP256R1())
    plain = serialization.NoEncryption()
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, plain)
    (folder / "sa.key").write_bytes(pem)
    (folder / "tokens").write_text(
        f'admin-token,admin,admin,"system:masters"\n{OPERATOR}-token,{OPERATOR},{OPERATOR}\n'
    )
    try:
        for member in etcd:
            member.start()
        server.api.start()
        server.ready()
        yield server
    finally:
        for part in (server.api, *etcd):
            part.kill()


def apiserver(folder: Path, etcd: Sequence[str], port: int) -> list[str]:
    """The command. In the folder are the keys and tokens that all servers of one etcd share."""
    version = read_linked_version(current_paths())
    return [
        str(current_paths().bin / "kube-apiserver"), f"--etcd-servers={','.join(etcd)}", f"--secure-port={port}",
        "--bind-address=127.0.0.1", "--advertise-address=192.0.2.1",  # nobody asks for it; without a route it finds none
        f"--cert-dir={folder / f'certificates-{port}'}", f"--token-auth-file={folder / 'tokens'}",
        "--authorization-mode=RBAC", "--service-account-issuer=https://localhost", "--endpoint-reconciler-type=none",
        f"--service-account-signing-key-file={folder / 'sa.key'}", f"--service-account-key-file={folder / 'sa.key'}",
        "--service-cluster-ip-range=198.19.0.0/24", "--profiling=false",
        "--disable-admission-plugins=StorageObjectInUseProtection",  # no controller takes its finalizer off
        *make_storage_flags(version), *(BETA_MUTATING_POLICIES if version == PREBUILT_VERSION else ()),
    ]  # fmt: skip


def _prepare(server: ApiServer) -> None:
    with_crds(server)
    server.kubectl("create", "namespace", "disttrain-system")
    team(server)
    server.apply(*rights())


def with_crds(server: ApiServer) -> None:
    """Ours, established."""
    server.kubectl("apply", "--server-side", "-f", str(REPOSITORY / "crds"))
    deadline = time.monotonic() + START_SECONDS
    wait = ("wait", "--for=condition=Established", "crd", "--all", "--timeout=60s")
    while "condition met" not in (
        said := server.kubectl(*wait, check=False)
    ):  # an error while there is no condition at all
        assert time.monotonic() < deadline, said
        time.sleep(0.1)


def team(server: ApiServer) -> None:
    """The namespace of the jobs."""
    server.kubectl("create", "namespace", "team")
    server.kubectl("create", "serviceaccount", "default", "-n", "team")  # no controller makes it
    server.kubectl("label", "namespace", "team", "pod-security.kubernetes.io/enforce=restricted")


def rights() -> list[dict[str, Any]]:
    """The chart's, for the user that the operator is here."""
    chart = subprocess.run(
        [
            str(current_paths().bin / "helm"), "template", "disttrain", str(REPOSITORY / "helm/disttrain"),
            "--namespace", "disttrain-system", "--show-only", "templates/rbac.yaml",
        ],
        capture_output=True, text=True, timeout=60, check=True,
    )  # fmt: skip
    objects = [o for o in yaml.safe_load_all(chart.stdout) if o]
    for found in objects:
        if found["kind"].endswith("Binding"):
            found["subjects"] = [{"kind": "User", "name": OPERATOR, "apiGroup": "rbac.authorization.k8s.io"}]
    return objects


def free_ports(count: int) -> list[int]:
    """That nobody has now."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [s.getsockname()[1] for s in sockets]
    for s in sockets:
        s.close()
    return ports
