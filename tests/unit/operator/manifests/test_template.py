"""Tests how `spec.template`, the short fields and disttrain's own settings become one pod."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.permissions import check_permissions, list_privileges
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_operator.manifests.template import merge_templates
from disttrain_operator.parsing.observe import parse_job
from support.raw_objects import make_parsed_job, make_raw_job

ENDPOINT = AgentEndpoint(url="")
RESTRICTED = {"runAsNonRoot": True, "allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


def render(pod: dict[str, Any] | None = None, **spec: Any) -> dict[str, Any]:
    return build_pod(make_parsed_job(template={"spec": pod or {}}, **spec), 0, 1, ENDPOINT)


def trainer(**fields: Any) -> dict[str, Any]:
    return {"containers": [{"name": "trainer", **fields}]}


def test_unknown_fields_pass_through() -> None:
    own = {"topologySpreadConstraints": [{"maxSkew": 1}], "futureField": {"a": [1]}, "enableServiceLinks": True}
    fields = {"envFrom": [{"secretRef": {"name": "s"}}], "resources": {"limits": {"cpu": 0.5}}, "workingDir": "/w"}
    spec = render(own | trainer(**fields))["spec"]
    assert own.items() <= spec.items() and fields.items() <= spec["containers"][0].items()


def test_other_containers_get_security_defaults() -> None:
    sidecar = {"name": "proxy", "image": "p", "restartPolicy": "Always"}
    spec = render({"initContainers": [sidecar], "containers": [{"name": "board", "image": "b"}]})["spec"]
    assert spec["initContainers"][0] == sidecar | {
        "env": spec["initContainers"][0]["env"],
        "securityContext": RESTRICTED,
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }
    assert [c["name"] for c in spec["containers"]] == ["trainer", "board"]


def test_short_fields_take_precedence() -> None:
    variables = [{"name": "A", "valueFrom": {"fieldRef": {}}}, {"name": "B", "value": "$(A)"}]
    pod = trainer(image="old", env=variables, resources={"limits": {"cpu": 8, "memory": "1Gi"}})
    pod |= {"nodeSelector": {"a": "1", "b": "1"}, "tolerations": [{"key": "a"}]}
    before = copy.deepcopy(pod)
    short = {"env": [{"name": "A", "value": "1"}], "resources": {"limits": {"cpu": 2}}, "nodeSelector": {"b": "2"}}
    spec = render(pod, image="new", tolerations=[{"key": "b"}], **short)["spec"]
    (container,) = spec["containers"]
    assert container["image"] == "new" and container["resources"] == {"limits": {"cpu": 2, "memory": "1Gi"}}
    assert container["env"][-2:] == [{"name": "A", "value": "1"}, {"name": "B", "value": "$(A)"}]
    assert spec["nodeSelector"] == {"a": "1", "b": "2"} and spec["tolerations"] == [{"key": "a"}, {"key": "b"}]
    assert pod == before


def test_template_resources_size_threads_and_shared_memory() -> None:
    spec = render(trainer(image="i", resources={"limits": {"cpu": 4, "memory": "8Gi"}}), image=None)["spec"]
    assert {"name": "OMP_NUM_THREADS", "value": "4"} in spec["containers"][0]["env"]
    assert {"name": "shared-memory", "emptyDir": {"medium": "Memory", "sizeLimit": "4096Mi"}} in spec["volumes"]


def test_volume_replaces_one_of_the_same_name() -> None:
    base, overlay = ({"volumes": [{"name": "v", kind: {}}]} for kind in ("emptyDir", "nfs"))
    assert merge_templates(base, overlay) == overlay


def test_job_labels_reach_pods() -> None:
    job = make_raw_job(template={"metadata": {"labels": {"tier": "pod"}}})
    job["metadata"]["labels"] = {"cost-center": "research", "tier": "job", "kueue.x-k8s.io/queue-name": "q"}
    found = build_pod(parse_job(job), 0, 1, ENDPOINT)["metadata"]["labels"]
    assert (found["cost-center"], found["tier"]) == ("research", "pod") and "kueue.x-k8s.io/queue-name" not in found


def test_annotations_and_prune_label_do_not_reach_pods() -> None:
    job = make_raw_job(template={"metadata": {"annotations": {"of-pod": "a"}}})
    job["metadata"] |= {"annotations": {"of-job": "a"}, "labels": {"applyset.kubernetes.io/part-of": "a"}}
    found = build_pod(parse_job(job), 0, 1, ENDPOINT)["metadata"]
    assert found["annotations"].keys() & {"of-pod", "of-job"} == {"of-pod"}
    assert "applyset.kubernetes.io/part-of" not in found["labels"]


def test_env_from_is_appended() -> None:
    first, second = ({"secretRef": {"name": name}} for name in "ab")
    assert render(trainer(envFrom=[first]), envFrom=[second])["spec"]["containers"][0]["envFrom"] == [first, second]


def test_own_shared_memory_and_volume_names_are_kept() -> None:
    volumes = [{"name": name, "emptyDir": {}} for name in ("shared-memory", "scratch")]
    mounts = [{"name": "shared-memory", "mountPath": "/dev/shm/"}, {"name": "scratch", "mountPath": "/local"}]
    spec = render(volumes=volumes, volumeMounts=mounts)["spec"]
    by_path = {mount["mountPath"]: mount["name"] for mount in spec["containers"][0]["volumeMounts"]}
    assert "/dev/shm" not in by_path and (by_path["/local"], by_path["/scratch"]) == ("scratch", "disttrain-scratch")
    assert sorted(volume["name"] for volume in spec["volumes"]) == sorted(set(by_path.values()))


def test_named_service_account_decides_about_its_token() -> None:
    assert "automountServiceAccountToken" not in render({"serviceAccountName": "trainer"})["spec"]
    assert render({"automountServiceAccountToken": True})["spec"]["automountServiceAccountToken"] is True


def test_mount_without_a_path_is_left_for_the_api_server_to_refuse() -> None:
    volumes = [{"name": "token", "secret": {"secretName": "token"}}]
    spec = render({"volumes": volumes, **trainer(volumeMounts=[{"name": "token"}])})["spec"]
    assert {"name": "token"} in spec["containers"][0]["volumeMounts"]


def test_root_trainer_keeps_installer_restricted() -> None:
    spec = render({"securityContext": {"runAsUser": 0}})["spec"]
    assert spec["containers"][0]["securityContext"] == {"runAsNonRoot": False, "allowPrivilegeEscalation": False}
    assert (RESTRICTED | {"runAsUser": 1000}).items() <= spec["initContainers"][0]["securityContext"].items()


@pytest.mark.parametrize(
    ("pod", "expected"),
    [
        ({"restartPolicy": "OnFailure"}, "restartPolicy: must be Never"),
        ({"hostname": "a"}, "hostname: is set by disttrain"),
        ({"subdomain": "a"}, "subdomain: is set by disttrain"),
        (trainer(terminationMessagePath="/a"), "terminationMessagePath: is set by disttrain"),
        (trainer(command=["python"]), "Move it to spec.command"),
        (trainer(args=["--lr=1"]), "Move it to spec.args"),
        (trainer(env=[{"name": "RANK", "value": "0"}]), "RANK is set by the runtime"),
        (trainer(env=[{"name": "DISTTRAIN_JOB", "value": "a"}]), "DISTTRAIN_JOB is set by the runtime"),
        (trainer(env=[{"name": "DISTTRAIN_DISABLE", "value": "seeds,seed"}]), "names 'seed', which is not a feature"),
        (trainer(env=[{"name": "A", "value": 1}]), "env[0].value: must be a string. Put the value in quotes"),
        (trainer(volumeMounts=[{"name": "a", "mountPath": "/disttrain/"}]), "its own volume at /disttrain"),
        ({"containers": {"name": "trainer"}}, "containers: must be a list"),
        ({"volumes": [None]}, "volumes[0]: is empty"),
    ],
)
def test_unusable_template_is_reported(pod: dict[str, Any], expected: str) -> None:
    job = make_parsed_job(template={"spec": pod})
    assert job.has_invalid_pod and expected in str(job.invalid)


def test_image_of_another_container_does_not_count() -> None:
    job = make_parsed_job(image=None, template={"spec": {"containers": [{"name": "pytorch", "image": "i"}]}})
    assert "the container named trainer" in str(job.invalid)


def test_deep_template_is_rejected() -> None:
    nested: dict[str, Any] = {}
    for _ in range(5000):
        nested = {"a": nested}
    assert "nested" in str(make_parsed_job(template={"spec": nested}).invalid)


def host_path(path: str) -> dict[str, Any]:
    return {"volumes": [{"name": "host", "hostPath": {"path": path}}]}


def test_default_pod_needs_no_permission() -> None:
    assert list_privileges(render({"initContainers": [{"name": "a"}], "volumes": [{"name": "a", "nfs": {}}]})) == []


@pytest.mark.parametrize(
    ("pod", "needed"),
    [
        ({"hostNetwork": True}, {"hostNetwork": True}),
        (trainer(ports=[{"containerPort": 80, "hostPort": 80}]), {"hostNetwork": True}),
        ({"hostIPC": True}, {"hostIPC": True}),
        (host_path("/dev/infiniband/uverbs0"), {"hostPaths": ["/dev/infiniband"]}),
        (trainer(securityContext={"capabilities": {"add": ["IPC_LOCK"]}}), {"capabilities": ["IPC_LOCK"]}),
        ({"securityContext": {"runAsNonRoot": False}}, {"root": True}),
        ({"initContainers": [{"name": "a", "securityContext": {"runAsUser": 0}}]}, {"root": True}),
        ({"containers": [{"name": "a", "securityContext": {"privileged": True}}]}, {"privileged": True}),
        ({"hostPID": True}, {"privileged": True}),
        ({"securityContext": {"seccompProfile": {"type": "Unconfined"}}}, {"privileged": True}),
    ],
)
def test_privilege_needs_its_permission(pod: dict[str, Any], needed: dict[str, Any]) -> None:
    rendered = render(pod)
    check_permissions(rendered, {"team": needed})
    check_permissions(rendered, {"*": needed})
    everything = {"hostNetwork": True, "hostIPC": True, "hostPaths": ["/"], "capabilities": ["*"], "root": True}
    others = {key: value for key, value in everything.items() if key not in needed}
    for permissions in ({}, {"other": needed}, {"*": needed, "team": others}):
        with pytest.raises(SpecError, match=f"needs {next(iter(needed))}.* podPermissions"):
            check_permissions(rendered, permissions)


@pytest.mark.parametrize("path", ["/", "/mnt/data-2", "/mnt/data/../../etc"])
def test_host_path_must_be_below_an_allowed_one(path: str) -> None:
    with pytest.raises(SpecError, match="hostPaths"):
        check_permissions(render(host_path(path)), {"team": {"hostPaths": ["/mnt/data"]}})
