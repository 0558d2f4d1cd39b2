"""The objects that the chart renders."""

from __future__ import annotations

import base64
import os
import subprocess
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.x509.verification import PolicyBuilder, Store

from disttrain_operator.settings import Settings, read_settings
from support.helm import CHART, Render, get_one, of_kind

RunHelm = Callable[..., subprocess.CompletedProcess[str]]

ALL_ON = {
    "replicaCount": 2,
    "metrics.podMonitor.enabled": True,
    "metrics.serviceMonitor.enabled": True,
    "metrics.prometheusRule.enabled": True,
    "metrics.grafanaDashboard.enabled": True,
    "commonLabels": {"team": "ml"},
    "podLabels": {"tier": "control"},
    "podAnnotations": {"note": "x"},
    "imagePullSecrets": [{"name": "registry"}],
    "nodeSelector": {"pool": "system"},
    "tolerations": [{"operator": "Exists"}],
    "affinity": {"nodeAffinity": {}},
    "priorityClassName": "system-cluster-critical",
    "serviceAccount.annotations": {"a": "b"},
    "tls.annotations": {"a": "b"},
    "stream.annotations": {"a": "b"},
    "metrics.annotations": {"a": "b"},
    "extraEnv": [{"name": "HTTPS_PROXY", "value": "proxy:1"}],
}
"""Values that enable every optional feature."""


def test_lint_passes(run_helm: RunHelm) -> None:
    process = run_helm("lint", str(CHART), "--strict")
    assert process.returncode == 0, process.stdout + process.stderr


def test_packaged_chart_renders_crd(run_helm: RunHelm, tmp_path: Path) -> None:
    assert run_helm("package", str(CHART), "--destination", str(tmp_path)).returncode == 0
    (package,) = tmp_path.glob("disttrain-*.tgz")
    process = run_helm("template", "x", str(package))
    assert "name: disttrainjobs.disttrain.dev" in process.stdout


class StrictLoader(yaml.CSafeLoader):
    """Rejects duplicate keys, which PyYAML accepts but Helm 4's server-side apply does not."""

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        duplicates = [
            key for key, n in Counter(self.construct_object(k, deep=True) for k, _ in node.value).items() if n > 1
        ]
        assert not duplicates, f"{duplicates} twice at line {node.start_mark.line}"
        return super().construct_mapping(node, deep=deep)


@pytest.mark.parametrize("values", [{}, ALL_ON], ids=["defaults", "everything on"])
def test_no_duplicate_keys_objects_or_variables(
    run_helm: RunHelm, render: Render, values: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(yaml, "CSafeLoader", StrictLoader)
    objects = render(**values)
    names = Counter(
        (o["apiVersion"], o["kind"], o["metadata"].get("namespace"), o["metadata"]["name"]) for o in objects
    )
    assert max(names.values()) == 1
    for container in containers(objects):
        assert max(Counter(variable["name"] for variable in container["env"]).values()) == 1


def containers(objects: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [container for pod in pod_specs(objects) for container in pod["containers"]]


def pod_specs(objects: list[dict[str, Any]]) -> list[dict[str, Any]]:
    templates = [
        o["spec"]["template"]["spec"]
        for o in objects
        if "template" in o.get("spec", {}) and o["kind"] != "PrometheusRule"
    ]
    return templates + [o["spec"] for o in of_kind(objects, "Pod")]


@pytest.mark.parametrize("values", [{}, ALL_ON], ids=["defaults", "everything on"])
def test_pods_meet_restricted_standard(render: Render, values: dict[str, Any]) -> None:
    pods = pod_specs(render(**values))
    assert len(pods) == 2  # the operator and the test
    for pod in pods:
        assert pod["securityContext"] == {
            "runAsNonRoot": True,
            "runAsUser": 1000,
            "runAsGroup": 1000,
            "fsGroup": 1000,
            "seccompProfile": {"type": "RuntimeDefault"},
        }
        assert not {"hostNetwork", "hostPID", "hostIPC"} & set(pod)
        assert all("hostPath" not in volume for volume in pod["volumes"])
        for container in pod["containers"]:
            assert container["securityContext"] == {
                "allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True, "runAsNonRoot": True,
                "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
            }  # fmt: skip
            assert container["resources"]["limits"]["memory"]
            assert container["resources"]["requests"]["memory"]


def test_run_as_user_can_be_unset(render: Render) -> None:
    for pod in (*pod_specs(render(runAsUser=None)), *pod_specs(render(assignedUserIds=True))):
        assert pod["securityContext"] == {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}


def test_operator_environment(render: Render) -> None:
    (container,) = get_one(render(), "Deployment")["spec"]["template"]["spec"]["containers"]
    assert {v["name"]: v.get("value", v.get("valueFrom")) for v in container["env"]} == {
        "DISTTRAIN_RUNTIME_IMAGE": container["image"],
        "DISTTRAIN_RUNTIME_PULL_POLICY": "IfNotPresent",
        "DISTTRAIN_RUNTIME_PULL_SECRETS": "",
        "DISTTRAIN_OPERATOR_NAMESPACE": {"fieldRef": {"fieldPath": "metadata.namespace"}},
        "DISTTRAIN_OPERATOR_POD": {"fieldRef": {"fieldPath": "metadata.name"}},
        "DISTTRAIN_STREAM_URL": "wss://disttrain-stream.disttrain-system.svc:8443",
        "DISTTRAIN_STREAM_PORT": "8443",
        "DISTTRAIN_HEALTH_PORT": "8080",
        "DISTTRAIN_TLS_DIR": "/etc/disttrain/tls",
        "DISTTRAIN_WATCH_NAMESPACES": "",
        "DISTTRAIN_TRUSTED_NODES": "",
        "DISTTRAIN_UNHEALTHY_CONDITIONS": "KernelDeadlock,ReadonlyFilesystem,AcceleratedHardwareReady=False,GPUMissing,"
        "NVLinkStatusInactive,IBLinkFlapping,NebiusGPUError",
        "DISTTRAIN_UNHEALTHY_TAINTS": "disttrain.dev/unhealthy,"
        "sagemaker.amazonaws.com/node-health-status=Unschedulable,ToBeDeletedByClusterAutoscaler,"
        "karpenter.sh/disrupted,cloud.google.com/impending-node-termination,aws-node-termination-handler/spot-itn,"
        "aws-node-termination-handler/asg-lifecycle-termination,aws-node-termination-handler/scheduled-maintenance",
        "DISTTRAIN_MAX_HOLD": "3600",
        "DISTTRAIN_MAX_CLAIM_SIZE": "100Gi",
        "DISTTRAIN_POD_PERMISSIONS": "{}",
        "DISTTRAIN_ASSIGNED_USER_IDS": "false",
        "DISTTRAIN_JOB_INGRESS": "[]",
        "DISTTRAIN_DISRUPTION_BUDGETS": "true",
        "DISTTRAIN_GANG_SCHEDULER": "kubernetes",
        "DISTTRAIN_GANG_SCHEDULER_NAME": "",
        "DISTTRAIN_GANG_TIMEOUT": "60",
        "DISTTRAIN_GANG_RECOVERY_TIMEOUT": "300",
        "DISTTRAIN_METRICS_MAX_JOBS": "500",
        "DISTTRAIN_LEASE_NAME": "disttrain",
        "DISTTRAIN_LOG_LEVEL": "info",
        "DISTTRAIN_LOG_FORMAT": "json",
    }
    assert container["image"] == "local.invalid/disttrain/operator:0.8.0"


def test_image_by_tag_or_digest(render: Render) -> None:
    digest = "sha256:" + "a" * 64
    for values, image in [
        ({"image.tag": "dev"}, "local.invalid/disttrain/operator:dev"),
        ({"image.repository": "localhost:5000/mine/operator", "image.tag": "dev"}, "localhost:5000/mine/operator:dev"),
        ({"image.tag": "dev", "image.digest": digest}, f"local.invalid/disttrain/operator@{digest}"),
    ]:
        assert {container["image"] for container in containers(render(**values))} == {image}


def test_services_select_only_operator(render: Render) -> None:
    objects = render()
    labels = get_one(objects, "Deployment")["spec"]["template"]["metadata"]["labels"]
    test_labels = get_one(objects, "Pod")["metadata"]["labels"]
    for service in of_kind(objects, "Service"):
        assert service["spec"]["selector"].items() <= labels.items()
        assert not service["spec"]["selector"].items() <= test_labels.items()
    ports = {c["name"]: c["containerPort"] for c in containers(objects)[0]["ports"]}
    assert ports == {"stream": 8443, "http": 8080}
    assert {p["targetPort"] for s in of_kind(objects, "Service") for p in s["spec"]["ports"]} == set(ports)


def decoded(objects: list[dict[str, Any]]) -> dict[str, bytes]:
    return {key: base64.b64decode(value) for key, value in get_one(objects, "Secret")["data"].items()}


def test_certificate_is_signed_by_ca_and_names_stream(render: Render) -> None:
    files = decoded(render(clusterDomain="example.org"))
    ca, certificate = (x509.load_pem_x509_certificate(files[name]) for name in ("ca.crt", "tls.crt"))
    verifier = PolicyBuilder().store(Store([ca])).build_server_verifier
    for name in (
        "disttrain-stream.disttrain-system.svc",
        "disttrain-stream.disttrain-system.svc.example.org",
        "disttrain-stream.disttrain-system",
    ):
        verifier(x509.DNSName(name))
        assert name in certificate.extensions.get_extension_for_class(
            x509.SubjectAlternativeName
        ).value.get_values_for_type(x509.DNSName)
    key = ca.public_key()
    assert isinstance(key, rsa.RSAPublicKey)
    hashed = certificate.signature_hash_algorithm
    assert hashed is not None
    key.verify(certificate.signature, certificate.tbs_certificate_bytes, padding.PKCS1v15(), hashed)
    assert (certificate.not_valid_after_utc - certificate.not_valid_before_utc).days >= 3650


def test_existing_secret_is_used(render: Render) -> None:
    objects = render(**{"tls.existingSecret": "from-cert-manager"})
    assert not of_kind(objects, "Secret")
    assert {v["secret"]["secretName"] for pod in pod_specs(objects) for v in pod["volumes"] if "secret" in v} == {
        "from-cert-manager"
    }


def test_single_replica_has_no_disruption_budget(render: Render) -> None:
    assert not of_kind(render(replicaCount=1), "PodDisruptionBudget")
    assert get_one(render(), "PodDisruptionBudget")["spec"]["maxUnavailable"] == 1


def test_monitoring_objects_are_optional(render: Render) -> None:
    assert not [o for o in render() if "monitoring.coreos.com" in o["apiVersion"]]
    assert len([o for o in render(**ALL_ON) if "monitoring.coreos.com" in o["apiVersion"]]) == 3


def test_network_policy_admits_workers_of_any_namespace(render: Render) -> None:
    stream, _ = get_one(render(), "NetworkPolicy")["spec"]["ingress"]
    assert stream["ports"] == [{"port": "stream"}, {"port": 15008}]
    assert {
        "namespaceSelector": {},
        "podSelector": {"matchExpressions": [{"key": "disttrain.dev/job", "operator": "Exists"}]},
    } in stream["from"]


def test_stream_is_open_to_nodes_if_host_networking_is_allowed(render: Render) -> None:
    objects = render(podPermissions={"a": {"hostNetwork": True}, "b": {"root": True}})
    assert {"ports": [{"port": "stream"}]} in get_one(objects, "NetworkPolicy")["spec"]["ingress"]


def read_container_settings(container: dict[str, Any]) -> Settings:
    with mock.patch.dict(os.environ, {v["name"]: str(v.get("value", "x")) for v in container["env"]}):
        return read_settings()


def test_job_network_policy_values_reach_the_operator(render: Render) -> None:
    def read_rules(**values: Any) -> Any:
        (container,) = get_one(render(jobNetworkPolicy=values), "Deployment")["spec"]["template"]["spec"]["containers"]
        return read_container_settings(container).job_ingress

    rule = {"from": [{"namespaceSelector": {}}], "ports": [{"port": 9090}]}
    assert read_rules(extraIngress=[rule]) == (rule,)
    assert read_rules(enabled=False) is None


def test_gang_values_reach_the_operator(render: Render) -> None:
    objects = render(gang={"schedulerName": "batch", "timeoutSeconds": 0}, jobDisruptionBudget={"enabled": False})
    (container,) = get_one(objects, "Deployment")["spec"]["template"]["spec"]["containers"]
    settings = read_container_settings(container)
    assert settings.gang.scheduler_name == "batch"
    assert not settings.gang.timeout
    assert not settings.disruption_budgets


def test_long_release_name_gives_valid_names(run_helm: RunHelm) -> None:
    process = run_helm("template", "a" * 53, str(CHART), "--namespace", "n" * 63)
    assert process.returncode == 0, process.stderr
    for obj in yaml.safe_load_all(process.stdout):
        if obj["kind"] in ("Service", "Pod"):
            assert len(obj["metadata"]["name"]) <= 63


def test_notes_show_next_steps(run_helm: RunHelm) -> None:
    process = run_helm(
        "install",
        "disttrain",
        str(CHART),
        "--dry-run=client",
        "--namespace",
        "team-a",
        "--set",
        "crds.keep=false",
        "--set",
        "watchNamespaces={a,b}",
    )
    assert process.returncode == 0, process.stderr
    notes = process.stdout.split("NOTES:")[1]
    assert "helm test disttrain --namespace team-a" in notes
    assert "disttrain submit -f job.yaml" in notes
    assert "in: a, b." in notes
    assert "WARNING: crds.keep=false" in notes
