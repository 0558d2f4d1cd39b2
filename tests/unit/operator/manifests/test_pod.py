"""Tests the worker pod's manifest and environment."""

from __future__ import annotations

from typing import Any

import pytest

from disttrain_contract import labels
from disttrain_contract.env import EvaluationConfig, WorkerEnv
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.pod import AgentEndpoint, RuntimeImage, build_pod
from disttrain_runtime.agent.bootstrap import share_threads
from support.raw_objects import make_parsed_job

ENDPOINT = AgentEndpoint(url="wss://operator.disttrain.svc:8443", ca="PEM")


def render(index: int = 0, incarnation: int = 1, **spec: Any) -> dict[str, Any]:
    return build_pod(make_parsed_job(**spec), index, incarnation, ENDPOINT)


def container(**spec: Any) -> dict[str, Any]:
    return render(**spec)["spec"]["containers"][0]


def env_of(found: dict[str, Any]) -> dict[str, str]:
    """Resolve a container's environment as the kubelet would."""
    fields = {"metadata.uid": "pod-uid", "status.podIP": "198.18.0.9", "spec.nodeName": "node-1"}
    resolved = {}
    for variable in found["env"]:
        source = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
        value = fields[source] if source else variable.get("value", "")
        resolved[variable["name"]] = value.replace("$$", "$")
    return resolved


def volume(rendered: dict[str, Any], name: str) -> dict[str, Any]:
    return next(v for v in rendered["spec"]["volumes"] if v["name"] == name)


def test_environment_matches_contract() -> None:
    worker = WorkerEnv.from_env(env_of(container(workers=3, args=["--lr", "$(RATE)$$"], seed=7)))
    assert (worker.job, worker.job_uid, worker.namespace, worker.workers) == ("mnist", "job-uid", "team", 3)
    assert (worker.pod_uid, worker.pod_ip, worker.node_name) == ("pod-uid", "198.18.0.9", "node-1")
    assert (worker.operator_url, worker.operator_ca) == (ENDPOINT.url, "PEM")
    assert worker.run.command == ("python", "train.py")
    assert worker.run.args == ("--lr", "$(RATE)$$"), "dollar signs are preserved"
    assert worker.run.seed == 7
    assert worker.checkpoint_mount == ""


def test_default_checkpoint_interval_is_a_minute() -> None:
    worker = WorkerEnv.from_env(env_of(container(checkpoint={"volume": {"claimName": "data"}})))
    assert (worker.run.checkpoint.every_steps, worker.run.checkpoint.every_seconds) == (None, 60.0)
    assert worker.checkpoint_mount == "/checkpoints"


def test_remote_url_includes_namespace_and_job() -> None:
    """Two namespaces may share a bucket and have jobs of the same name."""
    checkpoint = {"volume": {"claimName": "data"}, "remote": "s3://b/p/"}
    worker = WorkerEnv.from_env(env_of(container(checkpoint=checkpoint)))
    assert worker.run.checkpoint.remote == "s3://b/p/team/mnist"


def test_no_checkpoints_without_volume() -> None:
    worker = WorkerEnv.from_env(env_of(container()))
    assert (worker.run.checkpoint.every_steps, worker.run.checkpoint.every_seconds) == (None, None)


def test_step_interval_disables_time_interval() -> None:
    spec = {"volume": {"size": "1Gi"}, "everySteps": 10, "keep": 5, "async": False}
    saving = WorkerEnv.from_env(env_of(container(checkpoint=spec))).run.checkpoint
    assert (saving.every_steps, saving.every_seconds, saving.keep, saving.asynchronous) == (10, None, 5, False)


def test_evaluation_config() -> None:
    early = {"patience": 3, "minDelta": 0.5}
    spec = {"everySteps": 10, "metric": "accuracy", "mode": "max", "earlyStop": early}
    run = WorkerEnv.from_env(env_of(container(command=None, entrypoint="tasks:build", evaluation=spec))).run
    assert run.evaluation == EvaluationConfig(every_steps=10, metric="accuracy", mode="max", patience=3, min_delta=0.5)


def test_entrypoint_config() -> None:
    run = WorkerEnv.from_env(env_of(container(command=None, entrypoint="tasks:build", processesPerWorker=2))).run
    assert (run.entrypoint, run.command, run.processes_per_worker) == ("tasks:build", (), 2)


def test_name_labels_and_owner() -> None:
    found = render(2, incarnation=4)["metadata"]
    assert found["name"] == "mnist-2"
    assert found["labels"][labels.JOB] == "mnist"
    assert found["labels"][labels.WORKER_INDEX] == "2"
    assert found["labels"][labels.INCARNATION] == "4"
    assert found["annotations"][labels.JOB_UID] == "job-uid"
    owner = found["ownerReferences"][0]
    assert (owner["uid"], owner["controller"], owner["blockOwnerDeletion"]) == ("job-uid", True, True)


def test_template_cannot_override_operator_labels() -> None:
    template = {"labels": {labels.JOB: "other", "team": "vision"}, "annotations": {labels.JOB_UID: "other"}}
    found = render(template={"metadata": template})["metadata"]
    assert found["labels"][labels.JOB] == "mnist" and found["labels"]["team"] == "vision"
    assert found["annotations"][labels.JOB_UID] == "job-uid"


def test_pod_meets_restricted_standard() -> None:
    rendered = render(template={"spec": {"securityContext": {"runAsUser": 2000}}})
    outer, inner = rendered["spec"]["securityContext"], rendered["spec"]["containers"][0]["securityContext"]
    assert outer["runAsNonRoot"] and outer["runAsUser"] == 2000 and outer["fsGroup"] == 1000
    assert outer["seccompProfile"] == {"type": "RuntimeDefault"}
    assert inner["allowPrivilegeEscalation"] is False and inner["capabilities"] == {"drop": ["ALL"]}
    assert "readOnlyRootFilesystem" not in inner, "the image's own permissions apply"
    assert inner.items() <= rendered["spec"]["initContainers"][0]["securityContext"].items()
    assert rendered["spec"]["automountServiceAccountToken"] is False
    assert not {"hostNetwork", "hostPID", "hostIPC"} & rendered["spec"].keys()
    assert all("hostPath" not in v for v in rendered["spec"]["volumes"])


def test_init_container_keeps_size_and_qos_class() -> None:
    amounts = {"cpu": "2", "memory": "1Gi"}
    (init,) = render(resources={"requests": amounts, "limits": amounts | {"nvidia.com/gpu": 1}})["spec"][
        "initContainers"
    ]
    assert init["resources"] == {"requests": amounts, "limits": amounts}


@pytest.mark.parametrize(("remote", "expected"), [("s3://b", True), ("gs://b", True), ("", False)])
def test_remote_packages_are_copied_only_if_needed(remote: str, expected: bool) -> None:
    (init,) = render(checkpoint={"volume": {"size": "1Gi"}, "remote": remote})["spec"]["initContainers"]
    assert ("/opt/bundle/remote" in init["command"]) is expected


def test_runtime_image_and_pull_secrets() -> None:
    endpoint = AgentEndpoint(url="", image=RuntimeImage(name="mirror/operator:1", pull_secrets=("ours", "both")))
    spec = build_pod(make_parsed_job(template={"spec": {"imagePullSecrets": [{"name": "both"}]}}), 0, 1, endpoint)[
        "spec"
    ]
    assert spec["initContainers"][0]["image"] == "mirror/operator:1"
    assert spec["imagePullSecrets"] == [{"name": "both"}, {"name": "ours"}]


@pytest.mark.parametrize(("program", "explicit"), [("/env/bin/python", True), ("python3.12", True), ("python", False)])
def test_agent_uses_interpreter_that_command_names(program: str, explicit: bool) -> None:
    assert container(command=[program, "train.py"]).get("args") == ([program] if explicit else None)


def test_writable_mounts() -> None:
    mounts = {m["mountPath"]: m for m in container(checkpoint={"volume": {"size": "1Gi"}})["volumeMounts"]}
    for path in ("/scratch", "/tmp", "/dev/shm", "/checkpoints"):
        assert not mounts[path].get("readOnly"), path
    assert mounts["/var/run/secrets/disttrain"]["readOnly"]


def test_home_and_user_defaults() -> None:
    found = env_of(container())
    assert found["HOME"] == "/scratch" and found["USER"] == found["LOGNAME"] == "trainer"
    assert "TRITON_CACHE_DIR" not in found, "it would hide the image's value"
    own = env_of(container(env=[{"name": "TRITON_CACHE_DIR", "value": "/data"}]))
    assert own["DISTTRAIN_OWN_CACHES"] == "TRITON_CACHE_DIR"


def test_env_can_override_defaults() -> None:
    found = container(env=[{"name": "OMP_NUM_THREADS", "value": "8"}, {"name": "HOME", "value": "/data"}])
    names = [v["name"] for v in found["env"]]
    assert len(names) == len(set(names)), "no name twice"
    assert env_of(found)["OMP_NUM_THREADS"] == "8" and env_of(found)["HOME"] == "/data"


@pytest.mark.parametrize("name", ["RANK", "MASTER_ADDR", "DISTTRAIN_RUN", "DISTTRAIN_ANYTHING"])
def test_env_cannot_override_runtime_variables(name: str) -> None:
    job = make_parsed_job(env=[{"name": name, "value": "1"}])
    assert job.invalid is not None and name in job.invalid
    with pytest.raises(SpecError, match=name):
        build_pod(job, 0, 1, ENDPOINT)


@pytest.mark.parametrize(
    ("resources", "processes", "threads"),
    [
        pytest.param(None, None, "1", id="no CPU resources"),
        pytest.param({"limits": {"cpu": 4}}, None, "4", id="four cores"),
        pytest.param({"limits": {"cpu": "1500m"}}, None, "1", id="rounded down"),
        pytest.param({"limits": {"cpu": "8"}}, 4, "2", id="shared by ranks"),
        pytest.param({"limits": {"cpu": "500m"}}, 2, "1", id="at least one"),
        pytest.param({"limits": {"cpu": 64, "nvidia.com/gpu": 8}}, None, "8", id="a rank for each GPU"),
        pytest.param({"requests": {"cpu": "4"}}, 2, "2", id="request without limit"),
        pytest.param(
            {"limits": {"cpu": "8"}, "requests": {"cpu": "4"}}, None, "8", id="a limit counts before a request"
        ),
    ],
)
def test_thread_count_follows_cpu_resources(resources: Any, processes: int | None, threads: str) -> None:
    assert env_of(container(resources=resources, processesPerWorker=processes))["OMP_NUM_THREADS"] == threads


@pytest.mark.parametrize(
    ("spec", "threads"),
    [({}, "4"), ({"processesPerWorker": 2}, "8"), ({"env": [{"name": "OMP_NUM_THREADS", "value": "6"}]}, "6")],
)
def test_ranks_of_four_claimed_gpus_share_the_cores(spec: dict[str, Any], threads: str) -> None:
    resources = {"limits": {"cpu": 16}, "claims": [{"name": "gpus"}]}
    template = {"spec": {"resourceClaims": [{"name": "gpus", "resourceClaimTemplateName": "four"}]}}
    environment = env_of(container(resources=resources, template=template, **spec))
    share_threads(environment, gpus=4)
    assert environment["OMP_NUM_THREADS"] == threads


@pytest.mark.parametrize(
    ("spec", "size"),
    [
        pytest.param({}, "1Gi", id="one gibibyte"),
        pytest.param({"resources": {"limits": {"nvidia.com/gpu": 8}}}, "32Gi", id="eight GPUs"),
        pytest.param({"resources": {"limits": {"nvidia.com/gpu": 8, "memory": "8Gi"}}}, "4096Mi", id="GPUs and limit"),
        pytest.param({"sharedMemory": "3Gi"}, "3Gi", id="as asked"),
        pytest.param({"resources": {"limits": {"memory": "8Gi"}}}, "4096Mi", id="half the limit"),
        pytest.param({"resources": {"limits": {"memory": 1000}}}, "1Mi", id="at least one"),
    ],
)
def test_shared_memory(spec: dict[str, Any], size: str) -> None:
    shm = volume(render(**spec), "shared-memory")["emptyDir"]
    assert shm == {"medium": "Memory", "sizeLimit": size}


def test_token_has_operator_audience() -> None:
    source = volume(render(), "token")["projected"]["sources"][0]["serviceAccountToken"]
    assert source["audience"] == "disttrain.dev/operator" and source["path"] == "token"


def test_resources_are_copied() -> None:
    limits = {"nvidia.com/gpu": 1, "memory": "16Gi"}
    assert container(resources={"limits": limits})["resources"] == {"limits": limits}


def test_checkpoint_claim_is_mounted() -> None:
    given = volume(render(checkpoint={"volume": {"claimName": "data"}}), "checkpoints")
    requested = volume(render(checkpoint={"volume": {"size": "1Gi"}}), "checkpoints")
    assert given["persistentVolumeClaim"]["claimName"] == "data"
    assert requested["persistentVolumeClaim"]["claimName"] == "mnist-checkpoints"


def test_scheduling_fields_are_copied_only_if_set() -> None:
    template = {
        "affinity": {"nodeAffinity": {}}, "schedulerName": "volcano", "imagePullSecrets": [{"name": "pull"}],
        "containers": [{"name": "trainer", "imagePullPolicy": "Never"}], "runtimeClassName": "nvidia",
        "serviceAccountName": "train",
    }  # fmt: skip
    toleration = {"key": "gpu", "operator": "Exists"}
    rendered = render(
        template={"spec": template}, nodeSelector={"a": "b"}, tolerations=[toleration], priorityClassName="high"
    )
    found = rendered["spec"]
    assert found["nodeSelector"] == {"a": "b"} and found["tolerations"] == [toleration]
    assert found["priorityClassName"] == "high" and found["schedulerName"] == "volcano"
    assert found["imagePullSecrets"] == [{"name": "pull"}] and found["runtimeClassName"] == "nvidia"
    assert found["serviceAccountName"] == "train" and found["containers"][0]["imagePullPolicy"] == "Never"
    assert not {"nodeSelector", "tolerations", "affinity", "imagePullSecrets"} & render()["spec"].keys()


def test_wildcard_toleration_still_leaves_dead_node() -> None:
    """Kubernetes uses the first matching toleration. Without a time limit it would never evict the pod."""
    gpu, everything = {"key": "gpu", "operator": "Exists"}, {"operator": "Exists"}
    first, *limited, last = render(tolerations=[gpu, everything])["spec"]["tolerations"]
    assert (first, last) == (gpu, everything)
    assert {t["key"] for t in limited} == {"node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"}
    assert all((t["effect"], t["tolerationSeconds"]) == ("NoExecute", 300) for t in limited)


@pytest.mark.parametrize("own", [{"effect": "NoSchedule"}, {"effect": "NoExecute", "tolerationSeconds": 30}])
def test_limited_wildcard_toleration_is_unchanged(own: dict[str, Any]) -> None:
    toleration = {"operator": "Exists"} | own
    assert render(tolerations=[toleration])["spec"]["tolerations"] == [toleration]


def test_elastic_flag() -> None:
    pods = render(), render(elastic={"minWorkers": 1, "maxWorkers": 4})
    assert [WorkerEnv.from_env(env_of(pod["spec"]["containers"][0])).run.elastic for pod in pods] == [False, True]


def test_termination_settings() -> None:
    rendered = render(template={"spec": {"terminationGracePeriodSeconds": 120}})
    only = rendered["spec"]["containers"][0]
    assert rendered["spec"]["terminationGracePeriodSeconds"] == 120
    assert WorkerEnv.from_env(env_of(only)).run.grace_seconds == 120.0
    assert only["terminationMessagePath"] == "/dev/termination-log"
    assert only["terminationMessagePolicy"] == "FallbackToLogsOnError"
    assert rendered["spec"]["restartPolicy"] == "Never"


def test_hostname_and_subdomain() -> None:
    spec = render(1)["spec"]
    assert (spec["hostname"], spec["subdomain"]) == ("mnist-1", "mnist")


PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"


def affinity_avoiding(*nodes: str, **template: Any) -> Any:
    return build_pod(make_parsed_job(template={"spec": template}), 0, 1, ENDPOINT, nodes)["spec"].get("affinity")


def test_avoided_nodes_become_a_preference() -> None:
    (term,) = affinity_avoiding("bad", "worse")["nodeAffinity"][PREFERRED]
    assert term["weight"] == 100 and list(affinity_avoiding("bad")["nodeAffinity"]) == [PREFERRED], (
        "it is not a requirement"
    )
    assert term["preference"] == {
        "matchFields": [
            {"key": "metadata.name", "operator": "NotIn", "values": ["bad"]},
            {"key": "metadata.name", "operator": "NotIn", "values": ["worse"]},
        ]
    }
    assert affinity_avoiding() is None


def test_node_avoidance_preserves_user_affinity() -> None:
    own = {"weight": 1, "preference": {"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a"]}]}}
    required = {"nodeSelectorTerms": [own["preference"]]}
    from_user = {
        "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required, PREFERRED: [own]},
        "podAffinity": {},
    }
    found = affinity_avoiding("bad", affinity=from_user)
    assert found["podAffinity"] == {} and len(found["nodeAffinity"][PREFERRED]) == 2
    assert found["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] == required
    assert from_user["nodeAffinity"][PREFERRED] == found["nodeAffinity"][PREFERRED][:1] == [own]
    assert affinity_avoiding(affinity=from_user) == from_user


REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


def affinity_for_volume(avoid: tuple[str, ...] = (), affinity: Any = None, **volume: Any) -> Any:
    job = make_parsed_job(checkpoint={"volume": volume}, template={"spec": {"affinity": affinity}})
    return build_pod(job, 0, 1, ENDPOINT, avoid)["spec"].get("affinity")


def test_read_write_once_claim_colocates_pods() -> None:
    """On another node the pod would stay in ContainerCreating forever."""
    once = {"size": "1Gi", "accessModes": ["ReadWriteOnce"]}
    (term,) = affinity_for_volume(**once)["podAffinity"][REQUIRED]
    assert term == {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {labels.JOB: "mnist"}}}
    assert (
        affinity_for_volume(size="1Gi") is None
        and affinity_for_volume(size="1Gi", accessModes=["ReadWriteOnce", "ReadWriteMany"]) is None
    )
    assert affinity_for_volume(claimName="data") is None, "the modes of an existing claim are not in the spec"
    both = affinity_for_volume(("bad",), **once)
    assert both["podAffinity"][REQUIRED] == [term] and both["nodeAffinity"][PREFERRED], "node avoidance also applies"


def test_required_user_pod_affinity_disables_colocation() -> None:
    """One pod must match all required terms, and none might match both the user's and the operator's."""
    once = {"size": "1Gi", "accessModes": ["ReadWriteOnce"]}
    data = {"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "data"}}}
    assert affinity_for_volume(affinity={"podAffinity": {REQUIRED: [data]}}, **once) == {
        "podAffinity": {REQUIRED: [data]}
    }
    preference = {"weight": 1, "podAffinityTerm": data}
    found = affinity_for_volume(affinity={"podAffinity": {PREFERRED: [preference]}}, **once)["podAffinity"]
    assert found[PREFERRED] == [preference] and len(found[REQUIRED]) == 1


def test_parents_of_mounts_in_scratch_stay_writable() -> None:
    """The container runtime creates the missing parents of a mount as root."""

    def scratch_mounts(*from_user: str) -> list[tuple[str, str]]:
        mounts = container(volumeMounts=[{"name": "v", "mountPath": path} for path in from_user])["volumeMounts"]
        return [(m["mountPath"], m["subPath"]) for m in mounts if m["name"] == "scratch" and "subPath" in m][1:]

    assert scratch_mounts() == scratch_mounts("/data/x") == scratch_mounts("/scratch/data") == []
    assert scratch_mounts("/scratch/.cache/huggingface/hub") == [
        ("/scratch/.cache", ".cache"), ("/scratch/.cache/huggingface", ".cache/huggingface"),
    ]  # fmt: skip
    assert scratch_mounts("/scratch/.cache", "/scratch/.cache/huggingface/hub") == [], "the parent is a user volume"


def test_env_can_reference_job_dir() -> None:
    """The kubelet expands `$(NAME)` only from earlier variables."""
    found = container(
        checkpoint={"volume": {"size": "1Gi"}}, env=[{"name": "CKPT_DIR", "value": "$(DISTTRAIN_JOB_DIR)/ckpt"}]
    )["env"]
    names = [variable["name"] for variable in found]
    assert names.index("DISTTRAIN_JOB_DIR") < names.index("CKPT_DIR")
    assert found[names.index("DISTTRAIN_JOB_DIR")]["value"] == "/checkpoints/mnist"
