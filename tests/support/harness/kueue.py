"""Runs the real Kueue controller, with its webhooks, as a process beside an API server on this machine."""

from __future__ import annotations

import base64
import datetime
import ipaddress
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from dev.cluster.paths import current_paths
from dev.cluster.versions import KUEUE
from dev.ports import allocate_ports
from support.harness.apiserver import START_SECONDS, ServerProcess
from support.harness.control_plane import build_tools

Wire = dict[str, Any]

API_VERSION = "kueue.x-k8s.io/v1beta2"
NAMESPACE = "kueue-system"
QUEUE_LABEL = "kueue.x-k8s.io/queue-name"
_CONVERTED = ("clusterqueues", "cohorts", "localqueues", "multikueueclusters", "workloads")
_WEBHOOKS = ("workload", "clusterqueue", "pod")


def make(kind: str, name: str, namespace: str | None = None, **fields: Any) -> Wire:
    """Return an object of Kueue's API."""
    meta = {"name": name} | ({"namespace": namespace} if namespace else {})
    return {"apiVersion": API_VERSION, "kind": kind, "metadata": meta, **fields}


def make_queue(name: str, namespace: str, pods: int, *, local_name: str = "", **flavor: Any) -> list[Wire]:
    """Return a flavor with these fields, a ClusterQueue with room for a number of pods, and its LocalQueue."""
    quotas = {"pods": pods, "cpu": 1000, "memory": "1Ti"}
    resources = [{"name": resource, "nominalQuota": quota} for resource, quota in quotas.items()]
    spec = {
        "namespaceSelector": {},
        "preemption": {"withinClusterQueue": "LowerPriority"},
        "resourceGroups": [{"coveredResources": list(quotas), "flavors": [{"name": name, "resources": resources}]}],
    }
    return [
        make("ResourceFlavor", name, spec=flavor),
        make("ClusterQueue", name, spec=spec),
        make("LocalQueue", local_name or name, namespace, spec={"clusterQueue": name}),
    ]


@contextmanager
def run_kueue(
    kubeconfig: Path, folder: Path, namespace: str, *, prefix: Sequence[str] = (), **settings: Any
) -> Iterator[None]:
    """Install Kueue's CRDs and run it for one namespace. `settings` are fields of its configuration.

    The API server calls the webhooks on loopback, so `prefix` must enter its network namespace if it has one.
    Afterwards the webhooks are removed. The CRDs remain.
    """
    (program,), (webhook_port, health_port) = build_tools(KUEUE), allocate_ports(2)

    def kubectl(*args: str, objects: tuple[Wire, ...] = ()) -> subprocess.CompletedProcess[str]:
        command = [str(current_paths().bin / "kubectl"), f"--kubeconfig={kubeconfig}", *args]
        return subprocess.run(
            command, input=yaml.dump_all(objects, Dumper=yaml.CSafeDumper), capture_output=True, text=True, timeout=120
        )

    secret = _write_certificate(folder / "certificates")
    url, ca = f"https://127.0.0.1:{webhook_port}", secret["data"]["ca.crt"]
    webhooks = _load_webhooks(program.parent, url, ca, namespace)
    objects = ({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}, secret)
    objects += (*_load_crds(program.parent, url, ca), *webhooks)
    config = {
        "apiVersion": "config.kueue.x-k8s.io/v1beta2",
        "kind": "Configuration",
        "health": {"healthProbeBindAddress": f"127.0.0.1:{health_port}"},
        "metrics": {"bindAddress": "0"},
        "webhook": {"host": "127.0.0.1", "port": webhook_port, "certDir": str(folder / "certificates")},
        "leaderElection": {"leaderElect": False},
        "featureGates": {"VisibilityOnDemand": False},
        "managedJobsNamespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
        "integrations": {"frameworks": ["pod"], "externalFrameworks": ["DistTrainJob.v1alpha1.disttrain.dev"]},
    }
    (folder / "kueue.yaml").write_text(yaml.safe_dump(config | settings))
    process = ServerProcess(
        [*prefix, str(program), f"--kubeconfig={kubeconfig}", f"--config={folder / 'kueue.yaml'}", "--zap-log-level=2"],
        folder / "kueue.log",
    )
    try:
        applied = kubectl("apply", "--server-side", "--force-conflicts", "-f", "-", objects=objects)
        assert applied.returncode == 0, applied.stderr
        deadline = time.monotonic() + START_SECONDS
        while kubectl("get", "workloads,clusterqueues,localqueues,resourceflavors,topologies,cohorts").returncode:
            assert time.monotonic() < deadline, "Kueue's CRDs are not served"
            time.sleep(0.5)
        process.start()
        probe = (make("ClusterQueue", "probe", spec={}),)  # It is accepted once the webhooks respond.
        while kubectl("create", "--dry-run=server", "-f", "-", objects=probe).returncode:
            assert not process.ended and time.monotonic() < deadline, process.log.read_text()[-3000:]
            time.sleep(1)
        yield
    finally:
        kubectl("delete", "--ignore-not-found", "-f", "-", objects=webhooks)
        process.kill()


def _load_crds(module: Path, url: str, ca: str) -> Iterator[Wire]:
    """Yield the CRDs with the conversion webhook that Kueue's releases add, and that it requires at its start."""
    webhook = {"conversionReviewVersions": ["v1"], "clientConfig": {"url": f"{url}/convert", "caBundle": ca}}
    for path in sorted((module / "config/components/crd/bases").glob("*.yaml")):
        crd = yaml.load(path.read_text(), yaml.CSafeLoader)
        if crd["spec"]["names"]["plural"] in _CONVERTED:
            crd["spec"]["conversion"] = {"strategy": "Webhook", "webhook": webhook}
        yield crd


def _load_webhooks(module: Path, url: str, ca: str, namespace: str) -> tuple[Wire, ...]:
    configurations = tuple(yaml.safe_load_all((module / "config/components/webhook/manifests.yaml").read_text()))
    for configuration in configurations:
        configuration["metadata"]["name"] = f"kueue-{configuration['metadata']['name']}"
        configuration["webhooks"] = [
            hook
            | {
                "clientConfig": {"url": url + hook["clientConfig"]["service"]["path"], "caBundle": ca},
                "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
            }
            for hook in configuration["webhooks"]
            if hook["name"][1:].removesuffix(".kb.io") in _WEBHOOKS
        ]
    return configurations


def _write_certificate(folder: Path) -> Wire:
    """Write a self-signed certificate, and return it as the Secret that Kueue would otherwise fill and mount.

    Kueue keeps it because it has the names of its CA and its Service. The API server needs the loopback address.
    """
    key, now = rsa.generate_private_key(65537, 2048), datetime.datetime.now(datetime.UTC)  # noqa: TID251
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "kueue-ca")])
    names = [x509.DNSName("kueue-ca"), x509.DNSName(f"kueue-webhook-service.{NAMESPACE}.svc")]
    validity = now - datetime.timedelta(days=1), now + datetime.timedelta(days=365)
    certificate = (
        x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number(), *validity)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([*names, x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), False)
        .sign(key, hashes.SHA256())
        .public_bytes(serialization.Encoding.PEM)
    )
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    files = {"ca.crt": certificate, "ca.key": pem, "tls.crt": certificate, "tls.key": pem}
    folder.mkdir()
    for name, content in files.items():
        (folder / name).write_bytes(content)
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "kueue-webhook-server-cert", "namespace": NAMESPACE},
        "data": {name: base64.b64encode(content).decode() for name, content in files.items()},
    }
