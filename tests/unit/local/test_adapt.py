"""What becomes of the fields of a job that need a cluster, and of the pod's environment."""

from __future__ import annotations

import subprocess
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from disttrain.local.adapt import LocalJob, adapt_job
from disttrain.local.environment import WorkerEnvironment, assign_gpus, divide_gpus, expand_references
from disttrain.local.mount_paths import PathReplacer, create_link
from disttrain.local.source import hash_scripts
from disttrain.sdk.check import with_defaults
from disttrain.sdk.errors import BadInput
from disttrain.sdk.run.options import JobOptions, apply_options
from disttrain_contract.env import WorkerEnv
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_operator.parsing.observe import parse_job
from disttrain_runtime.agent.launching.launch import get_job_directory
from disttrain_runtime.system.devices import count_visible_gpus

OUT = Path("/home/me/out")
CODE = {
    "volumes": [{"name": "code", "configMap": {"name": "code"}}],
    "volumeMounts": [{"name": "code", "mountPath": "/job"}],
}
TOKEN = {"name": "TOKEN", "valueFrom": {"secretKeyRef": {"name": "hub", "key": "token"}}}
SECRET = {"kind": "Secret", "metadata": {"name": "hub"}, "data": {"token": "c2VjcmV0"}}


def adapt(*objects: dict[str, Any], user: dict[str, str] | None = None, out: Path = OUT, **spec: Any) -> LocalJob:
    spec = {"image": "local", "command": ["python", "train.py"], "checkpoint": {"volume": {"size": "1Gi"}}} | spec
    job = {
        "apiVersion": "disttrain.dev/v1alpha1",
        "kind": "DistTrainJob",
        "metadata": {"name": "mnist", "namespace": "default"},
        "spec": spec,
    }
    return adapt_job(job, objects, out, user or {}, exists=lambda path: str(path) in ("/data", "/checkpoints/base"))


def make_config_map(**data: object) -> dict[str, Any]:
    return {"kind": "ConfigMap", "metadata": {"name": "code"}, "data": data}


def build_environment(job: LocalJob, user: dict[str, str], **options: Any) -> dict[str, str]:
    pod = build_pod(parse_job(with_defaults(job.manifest)), 1, 1, AgentEndpoint(url="ws://127.0.0.1:1"))
    pod["metadata"]["uid"] = "pod-uid"
    return WorkerEnvironment(job=job, output_dir=OUT, user=user, **options).build(pod)


def test_plain_job_has_no_notices() -> None:
    assert adapt().notices == ()


def test_cluster_fields_are_named_in_a_notice() -> None:
    service = {"kind": "Service", "metadata": {"name": "board"}}
    job = adapt(service, image="pytorch", resources={"limits": {"cpu": 1}}, suspend=True, ttlSecondsAfterFinished=0)
    assert job.notices[0].endswith(
        "ignores spec.image, spec.resources, spec.suspend, spec.ttlSecondsAfterFinished, Service board"
    )
    assert not {"suspend", "ttlSecondsAfterFinished"} & job.manifest["spec"].keys()


def test_runtime_is_ignored() -> None:
    job = adapt(runtimeRef={"name": "h100"})
    assert job.notices[0].endswith("ignores spec.runtimeRef")
    assert "runtimeRef" not in job.manifest["spec"]


def test_config_map_becomes_a_directory() -> None:
    files = make_config_map(**{"run.sh": "python /job/train.py", "train.py": "open('/job/x')"})
    job = adapt(files, **CODE, command=["bash", "/job/run.sh"], args=["/checkpoints/mnist/a"])
    root = OUT / ".disttrain/volumes/code"
    assert job.manifest["spec"]["command"] == ["bash", f"{root}/run.sh"]
    assert job.manifest["spec"]["args"] == [f"{OUT}/a"]
    assert job.files[root / "run.sh"] == f"python {root}/train.py".encode()
    assert job.files[root / "train.py"] == b"open('/job/x')"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("cd /job && x", "cd /new && x"),
        ("--data=/job/a:/job", "--data=/new/a:/new"),
        ("/jobs /job-1 /job.py a/job ./job s3://job", None),
        ('$(DISTTRAIN_JOB_DIR)/job ${HOME}/job $HOME/job ~/job "$HOME"/job', None),
    ],
)
def test_only_whole_paths_are_replaced(text: str, expected: str | None) -> None:
    assert PathReplacer({"/job": Path("/new")}, None, Path.exists).replace(text) == (expected or text)


@pytest.mark.parametrize("data", [{"../escape": ""}, {"..": ""}, {"a": 1}])
def test_invalid_config_map_is_refused(data: dict[str, object]) -> None:
    with pytest.raises(BadInput, match="ConfigMap code"):
        adapt(make_config_map(**data), **CODE)


def test_claim_needs_a_local_directory() -> None:
    volume = {"name": "data", "persistentVolumeClaim": {"claimName": "imagenet"}}
    assert (
        "in place of claim imagenet"
        in adapt(volumes=[volume], volumeMounts=[{"name": "data", "mountPath": "/data"}]).notices[0]
    )
    with pytest.raises(BadInput, match="mounts claim imagenet at /absent"):
        adapt(volumes=[volume], volumeMounts=[{"name": "data", "mountPath": "/absent"}])


def test_secret_comes_from_the_file_or_the_environment() -> None:
    job = adapt(SECRET, env=[TOKEN], workers=2)
    assert build_environment(job, {})["TOKEN"] == "secret"
    assert "secret'" not in str(job.manifest)
    assert adapt(env=[TOKEN], user={"TOKEN": "mine"}).referenced_env == {"TOKEN": "mine"}
    with pytest.raises(BadInput, match="takes TOKEN from the key token of Secret hub"):
        adapt(env=[TOKEN])


def test_worker_has_the_settings_of_a_pod() -> None:
    job = adapt(workers=2, args=["$(RANK)", "$$"], recovery={"hangTimeoutSeconds": 7})
    worker = WorkerEnv.from_env(build_environment(job, {}))
    assert worker.run == parse_job(with_defaults(job.manifest)).run
    assert (worker.worker_index, worker.pod_uid, worker.pod_ip) == (1, "pod-uid", "127.0.0.1")
    assert str(get_job_directory(worker)) == str(OUT)


def test_user_environment_replaces_container_defaults() -> None:
    variables = [{"name": "A", "value": "$(DISTTRAIN_JOB_DIR)/a"}, {"name": "B", "value": "job"}]
    user = {"HOME": "/home/me", "OMP_NUM_THREADS": "4", "B": "user", "RANK": "5", "DISTTRAIN_REPORT_FD": "3"}
    result = build_environment(adapt(workers=2, env=variables), user, gpus=divide_gpus("0123", 2))
    expected = {"HOME": "/home/me", "OMP_NUM_THREADS": "4", "A": f"{OUT}/a", "B": "job", "CUDA_VISIBLE_DEVICES": "2,3"}
    assert {name: result[name] for name in expected} == expected
    assert not {"RANK", "DISTTRAIN_REPORT_FD", "USER", "TMPDIR"} & result.keys()
    assert not [value for value in result.values() if "/scratch" in value or "/disttrain/" in value]


def test_references_expand_as_in_the_kubelet() -> None:
    assert expand_references("$(A) $$(A) $(B) $$ $A", {"A": "1"}) == "1 $(A) $(B) $ $A"


@pytest.mark.parametrize(
    ("machine", "spec", "expected"),
    [
        ("", {"workers": 2}, []),
        ("0,1", {}, []),
        ("0,1", {"workers": 2}, [["0"], ["1"]]),
        ("0", {"workers": 2, "processesPerWorker": "auto"}, [["0"], ["0"]]),
        ("0,1", {"workers": 2, "standby": 1}, [["0"], ["1"], ["0"]]),
        ("0,1", {"workers": 2, "env": [{"name": "CUDA_VISIBLE_DEVICES", "value": "1"}]}, [["1"], ["1"]]),
        ("0,1", {"workers": 2, "env": [{"name": "CUDA_VISIBLE_DEVICES", "value": "1,0"}]}, []),
        ("0", {"workers": 2, "processesPerWorker": 2, "env": [{"name": "CUDA_VISIBLE_DEVICES"}]}, []),
    ],
)
def test_gpus_are_assigned(two_gpus: None, machine: str, spec: dict[str, Any], expected: list[list[str]]) -> None:
    assert assign_gpus(spec, {"CUDA_VISIBLE_DEVICES": machine}) == expected


def test_workers_with_several_ranks_cannot_share_a_gpu(two_gpus: None) -> None:
    with pytest.raises(BadInput, match="each of the 3 workers needs 2 GPUs"):
        assign_gpus({"workers": 3, "processesPerWorker": 2}, {})


@pytest.mark.parametrize(("gpus", "is_shared"), [("0", True), ("01", False)])
def test_nccl_is_configured_only_for_a_shared_gpu(gpus: str, is_shared: bool) -> None:
    result = build_environment(adapt(workers=2), {"NCCL_SOCKET_IFNAME": "eth0"}, gpus=divide_gpus(gpus, 2))
    assert ("NCCL_HOSTID" in result, "NCCL_NET" in result) == (is_shared, is_shared)
    assert result["NCCL_SOCKET_IFNAME"] == "eth0"


@pytest.fixture
def two_gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("nvidia0", "nvidia1"):
        (tmp_path / name).touch()
    monkeypatch.setattr("disttrain.local.environment.count_visible_gpus", partial(count_visible_gpus, dev=tmp_path))


@pytest.mark.parametrize(
    "program",
    [
        {"command": ["python", "train.py"]},
        {"command": ["bash", "-c", "torchrun train.py --lr 1"]},
        {"command": ["python", "-m", "train"]},
        {"entrypoint": "train:build"},
    ],
)
def test_edited_script_changes_the_digest(program: dict[str, Any], tmp_path: Path) -> None:
    spec, digests = program | {"workingDir": str(tmp_path)}, []
    for text in ("old", "old", "new"):
        (tmp_path / "train.py").write_text(text)
        digests.append(hash_scripts(spec))
    assert digests[0] == digests[1] != digests[2]


def test_template_supplies_variables_and_files() -> None:
    trainer = {
        "name": "trainer",
        "env": [{"name": "SCRIPT", "value": "/job/bin/run"}],
        "envFrom": [{"prefix": "HUB_", "secretRef": {"name": "hub"}}],
        "volumeMounts": CODE["volumeMounts"],
    }
    volume = {"name": "code", "configMap": {"name": "code", "items": [{"key": "run", "path": "bin/run"}]}}
    pod = {"hostNetwork": True, "containers": [trainer, {"name": "proxy"}], "volumes": [volume]}
    job = adapt(SECRET, make_config_map(run="text"), template={"spec": pod}, workers=2)
    found = build_environment(job, {})
    assert found["HUB_token"] == "secret" and job.files[Path(found["SCRIPT"])] == b"text"
    assert "DISTTRAIN_HOST_NETWORK" not in found
    assert job.notices[0].endswith("ignores spec.template.spec.hostNetwork, spec.template.spec.containers[proxy]")


def test_existing_checkpoints_folder_stays() -> None:
    job = adapt(args=["--init=/checkpoints/base/model-*", "/checkpoints/new"])
    assert job.manifest["spec"]["args"] == ["--init=/checkpoints/base/model-*", f"{OUT}/new"]
    assert "replaces /checkpoints in" in job.notices[0] and "/checkpoints/base exists" in job.notices[1]


@pytest.mark.parametrize("name", ["my run", "it's $HOME; (1)"])
@pytest.mark.parametrize(
    "text",
    [
        "touch /checkpoints/out",
        "OUT=/checkpoints/out; touch $OUT",
        "sh -c 'touch \"/checkpoints/out\"'",
        "touch $DISTTRAIN_JOB_DIR/out",
        "touch $(DISTTRAIN_JOB_DIR)/out",
    ],
)
def test_shell_writes_only_to_output_directory(tmp_path: Path, name: str, text: str) -> None:
    (out := tmp_path / name).mkdir()
    job = adapt(command=["sh", "-c", text], out=out, user={"XDG_STATE_HOME": str(tmp_path / "state")})
    for _ in range(2):
        create_link(job.link, out)
    subprocess.run(job.manifest["spec"]["command"], cwd=tmp_path, check=True)
    assert (out / "out").exists() and {path.name for path in tmp_path.iterdir()} == {name, "state"}


def test_python_gets_path_with_space_as_it_is() -> None:
    job = adapt(args=["/checkpoints/a"], out=Path("/my run"))
    assert job.manifest["spec"]["args"] == ["/my run/a"] and job.link is None


def test_script_that_would_split_job_directory_is_refused(tmp_path: Path) -> None:
    script = tmp_path / "run.sh"
    script.write_text('OUT=$DISTTRAIN_JOB_DIR/a  # not $OUT\nmkdir "$OUT"\n')
    assert adapt(command=["bash", str(script)], out=Path("/my run")).link is None
    script.write_text('OUT="$DISTTRAIN_JOB_DIR/a"\nrm -r ${OUT}\n')
    with pytest.raises(BadInput, match=r"run.sh uses \$OUT without quotes"):
        adapt(command=["bash", str(script)], out=Path("/my run"))


@pytest.mark.parametrize("value", ["a$$b", "$", "$$$", "$$$$x", "$A $(date)", "$$("])
def test_value_of_option_stays_text(value: str) -> None:
    spec = apply_options({"spec": {}}, JobOptions(env=(f"A={value}", "B=$(DISTTRAIN_JOB_DIR)/b")))["spec"]
    found = build_environment(adapt(workers=2, **spec), {})
    assert (found["A"], found["B"]) == (value, f"{OUT}/b")
