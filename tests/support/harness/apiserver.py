"""Runs a private kube-apiserver and etcd on loopback, without kubelets or controllers.

Tests simulate the kubelet. The operator under test has exactly the Helm chart's RBAC permissions.
"""

from __future__ import annotations

import json
import signal
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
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
from dev.ports import allocate_ports
from support.cases import skip_unless_ci

REPOSITORY = Path(__file__).resolve().parents[3]
OPERATOR = "operator"
START_SECONDS = 180
BETA_MUTATING_POLICIES = (
    "--feature-gates=MutatingAdmissionPolicy=true",
    "--runtime-config=admissionregistration.k8s.io/v1beta1=true",
)
NO_MEMBER = "0"
"""The member ID with which etcd reports that there is no leader."""


def find_missing_binaries() -> str | None:
    """Return a message if a required binary is not installed."""
    missing = [t for t in ("etcd", "kube-apiserver", "kubectl", "helm") if not (current_paths().bin / t).exists()]
    folder = current_paths().bin
    return (
        f"no {', '.join(missing)} in {folder}: `make cluster-up` installs them for the local cluster"
        if missing
        else None
    )


def require_binaries() -> None:
    """Skip the test if the binaries are missing. In CI or with the local cluster, fail instead."""
    if (reason := find_missing_binaries()) is None:
        return
    if environment()["KUBECONFIG"] != str(current_paths().kubeconfig):
        skip_unless_ci(reason)
    pytest.fail(reason, pytrace=False)


class ServerProcess:
    """An etcd or kube-apiserver process that a test can signal, kill and restart."""

    def __init__(self, command: list[str], log: Path) -> None:
        self.command, self.log = command, log
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(self.command, stdout=log, stderr=subprocess.STDOUT)

    @property
    def ended(self) -> bool:
        return self._process is None or self._process.poll() is not None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def signal(self, number: int) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    def kill(self) -> None:
        """Kill the process. Its data is disposable, so it needs no graceful shutdown."""
        if self._process is not None:
            self._process.kill()
            self._process.wait(20)

    def revive(self) -> None:
        """Restart the process if it has exited, or continue it if it is stopped."""
        if self.ended:
            self.start()
        else:
            self.signal(signal.SIGCONT)


class EtcdMember(ServerProcess):
    """A member of the etcd cluster."""

    def __init__(self, folder: Path, number: int, client: int, peer: int) -> None:
        self.folder, self.name, self.port = folder, f"etcd-{number}", client
        self.url, self.peer_url = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
        super().__init__([], folder / f"{self.name}.log")

    @property
    def data(self) -> Path:
        """The member's data directory."""
        return self.folder / self.name

    def join(self, members: Sequence[EtcdMember]) -> None:
        """Set the command line for a cluster of these members. Call it before `start`."""
        cluster = ",".join(f"{m.name}={m.peer_url}" for m in members)
        self.command = [
            str(current_paths().bin / "etcd"),
            f"--name={self.name}",
            f"--data-dir={self.data}",
            f"--listen-client-urls={self.url}",
            f"--advertise-client-urls={self.url}",
            f"--listen-peer-urls={self.peer_url}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            f"--initial-cluster={cluster}",
            "--unsafe-no-fsync",
            "--log-level=error",
        ]

    def is_leader(self) -> bool:
        """Return whether the member reports itself as the leader."""
        member_id, leader = self._get_member_and_leader()
        return leader != NO_MEMBER and member_id == leader

    def is_follower(self) -> bool:
        """Return whether the member responds and reports another member as the leader."""
        member_id, leader = self._get_member_and_leader()
        return leader != NO_MEMBER and member_id != leader

    def _get_member_and_leader(self) -> tuple[str, str]:
        """Return the member's ID and the ID of the leader that it knows."""
        try:
            with urllib.request.urlopen(f"{self.url}/v3/maintenance/status", b"{}", timeout=2) as response:
                status = json.load(response)
        except OSError:
            return NO_MEMBER, NO_MEMBER
        return status["header"]["member_id"], status.get("leader", NO_MEMBER)


@dataclass(frozen=True)
class ApiServer:
    """A running API server and its etcd members."""

    folder: Path
    port: int
    members: tuple[EtcdMember, ...]
    api: ServerProcess

    @property
    def etcd(self) -> EtcdMember:
        """The only etcd member."""
        (member,) = self.members
        return member

    def wait_ready(self) -> None:
        """Wait until the API server is ready."""
        deadline = time.monotonic() + START_SECONDS
        while "ok" not in self.kubectl("get", "--raw", "/readyz", check=False):
            if all(m.ended for m in self.members) or self.api.ended or time.monotonic() > deadline:
                tail = self.api.log.read_text(errors="replace")[-3000:]
                raise AssertionError(f"the API server did not start: {tail}")
            time.sleep(0.3)

    def revive(self) -> None:
        """Bring all processes back, in case the previous test failed during an outage."""
        for process in (*self.members, self.api):
            process.revive()
        self.wait_ready()

    def kubeconfig(self, user: str) -> Path:
        """Write and return a kubeconfig for `admin`, or for `operator` with the chart's permissions."""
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
        """Run kubectl as admin and return its output."""
        command = [str(current_paths().bin / "kubectl"), "--kubeconfig", str(self.kubeconfig("admin")), *args]
        done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=60)
        if check and done.returncode:
            raise AssertionError(f"{' '.join(args)}: {done.stderr}")
        return done.stdout + (done.stderr if not check else "")

    def apply(self, *objects: dict[str, Any]) -> None:
        self.kubectl("apply", "--server-side", "-f", "-", text=yaml.safe_dump_all(objects))


@contextmanager
def run_server(
    folder: Path, members: int = 1, edit_command: Callable[[list[str]], list[str]] = list
) -> Iterator[ApiServer]:
    """Run a server with the CRD, the namespaces and the chart's RBAC objects installed."""
    with run_empty_server(folder, members, edit_command) as server:
        _prepare(server)
        yield server


@contextmanager
def run_empty_server(
    folder: Path, members: int = 1, edit_command: Callable[[list[str]], list[str]] = list
) -> Iterator[ApiServer]:
    """Run a server with nothing installed. `edit_command` can change the API server's program and flags."""
    port, *others = allocate_ports(1 + 2 * members)
    etcd = tuple(EtcdMember(folder, n, *others[2 * n : 2 * n + 2]) for n in range(members))
    for member in etcd:
        member.join(etcd)
    server = ApiServer(
        folder,
        port,
        etcd,
        ServerProcess(
            edit_command(build_apiserver_command(folder, [m.url for m in etcd], port)), folder / "apiserver.log"
        ),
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
        server.wait_ready()
        yield server
    finally:
        for process in (server.api, *etcd):
            process.kill()


def build_apiserver_command(folder: Path, etcd: Sequence[str], port: int) -> list[str]:
    """Return the kube-apiserver command. `folder` has the keys and tokens that all servers of one etcd share."""
    version = read_linked_version(current_paths())
    return [
        str(current_paths().bin / "kube-apiserver"), f"--etcd-servers={','.join(etcd)}", f"--secure-port={port}",
        "--bind-address=127.0.0.1", "--advertise-address=192.0.2.1",  # Unused, but needed without a default route.
        f"--cert-dir={folder / f'certificates-{port}'}", f"--token-auth-file={folder / 'tokens'}",
        "--authorization-mode=RBAC", "--service-account-issuer=https://localhost", "--endpoint-reconciler-type=none",
        f"--service-account-signing-key-file={folder / 'sa.key'}", f"--service-account-key-file={folder / 'sa.key'}",
        "--service-cluster-ip-range=198.19.0.0/24", "--profiling=false", "--allow-privileged=true",
        "--disable-admission-plugins=StorageObjectInUseProtection",  # No controller would remove its finalizer.
        *make_storage_flags(version), *(BETA_MUTATING_POLICIES if version == PREBUILT_VERSION else ()),
    ]  # fmt: skip


def _prepare(server: ApiServer) -> None:
    install_crds(server)
    server.kubectl("create", "namespace", "disttrain-system")
    create_job_namespace(server)
    server.apply(*render_rbac())


def install_crds(server: ApiServer) -> None:
    """Install the CRD and wait until it is established."""
    server.kubectl("apply", "--server-side", "-f", str(REPOSITORY / "crds"))
    deadline = time.monotonic() + START_SECONDS
    wait = ("wait", "--for=condition=Established", "crd", "--all", "--timeout=60s")
    # kubectl fails instead of waiting while the CRD has no conditions yet.
    while "condition met" not in (output := server.kubectl(*wait, check=False)):
        assert time.monotonic() < deadline, output
        time.sleep(0.1)


def create_job_namespace(server: ApiServer) -> None:
    """Create the namespace `create_job_namespace`, in which the tests submit jobs."""
    server.kubectl("create", "namespace", "team")
    server.kubectl("create", "serviceaccount", "default", "-n", "team")  # No controller creates it.
    server.kubectl("label", "namespace", "team", "pod-security.kubernetes.io/enforce=restricted")


def render_template(name: str, *options: str) -> list[dict[str, Any]]:
    """Render one of the chart's templates with these options of `helm template`."""
    chart = subprocess.run(
        [
            str(current_paths().bin / "helm"), "template", "disttrain", str(REPOSITORY / "helm/disttrain"),
            "--namespace", "disttrain-system", "--show-only", f"templates/{name}.yaml", *options,
        ],
        capture_output=True, text=True, timeout=60, check=True,
    )  # fmt: skip
    return [o for o in yaml.safe_load_all(chart.stdout) if o]


def render_rbac(*values: str) -> list[dict[str, Any]]:
    """Render the chart's RBAC objects, bound to the test's operator user."""
    objects = render_template("rbac", *(f"--set={value}" for value in values))
    for obj in objects:
        if obj["kind"].endswith("Binding"):
            obj["subjects"] = [{"kind": "User", "name": OPERATOR, "apiGroup": "rbac.authorization.k8s.io"}]
    return objects
