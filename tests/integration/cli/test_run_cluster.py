"""Tests `run` against a fake API server. The upload's pod is the real program, running as a local process."""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys
import tarfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from disttrain.sdk import Client, errors
from disttrain.sdk.check import check
from disttrain.sdk.connection import HttpTransport
from disttrain.sdk.execute import ExecPipe
from disttrain.sdk.transport import Request, Response
from disttrain_contract.history import HistoryRecord, RecordKind, encode_record
from support.api_objects import condition, event, pod
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi, until
from support.fakes.volume_pods import VolumePods
from support.harness.s3_server import BUCKET, S3Server
from support.runtimes import make_runtime

CLAIMS = "persistentvolumeclaims"
GZIP_MAGIC = b"\x1f\x8b"
TRAIN = ("--", "python", "train.py")
SUCCEEDED = {"state": "Succeeded", "conditions": [condition("Succeeded", "True")]}
FAILED = {"state": "Failed", "conditions": [condition("Failed", "True")]}


class FakeCluster:
    """Adds what a run needs to the fake API server: validation, a provisioner, and pods that run at once.

    As with the chart's editor role, StorageClasses and Secrets cannot be read.
    """

    def __init__(self, api: FakeApi, volumes: Path) -> None:
        self.api, self.volumes = api, volumes
        VolumePods(api, volumes)
        self.has_shared_storage, self.is_reachable = True, True
        self.metadata_patches: list[dict[str, Any]] = []
        self.on_upload: Callable[[], None] = lambda: None
        data = {"image": "operator:dev", "defaultImage": "trainer:dev"}
        api.put("configmaps", {"metadata": {"name": "disttrain-client", "namespace": "kube-public"}, "data": data})

    def list(self, kind: str) -> list[dict[str, Any]]:
        return [raw for (other, _, _), raw in list(self.api.objects.items()) if other == kind]

    def answer(self, request: Request) -> Any:
        """Return the response's body, or None to leave the request to the fake API server."""
        if not self.is_reachable:
            raise errors.Unreachable("the connection was lost")
        if "storageclasses" in request.path or "/secrets/" in request.path:
            raise errors.NotAllowed("forbidden", status=403)
        if request.method not in ("POST", "PATCH"):
            return None
        body, kind = dict(request.body), request.path.rpartition("/")[2]
        if kind == CLAIMS:
            return self.api.put(CLAIMS, body | {"spec": body["spec"] | {"storageClassName": "standard"}})
        if kind == "pods":
            return body if "dryRun" in request.query else self._start_pod(body)
        if "spec" not in body:
            self.metadata_patches.append(body["metadata"])
            return body
        if problems := check(body):
            raise errors.Invalid("the API server rejected the job", status=422, fields=tuple(problems))
        assert (JOBS, "ml", body["metadata"]["name"]) not in self.api.objects
        return body if "dryRun" in request.query else self.api.put(JOBS, body)

    def _start_pod(self, body: dict[str, Any]) -> dict[str, Any]:
        (volume,) = body["spec"]["volumes"]
        if "secret" in volume:
            self.api.print(body["metadata"]["name"], "HF_TOKEN WANDB_API_KEY", at="")
            return self.api.put("pods", body | {"status": {"phase": "Succeeded"}})
        if "emptyDir" in volume:
            return self.api.put("pods", body | {"status": {"phase": "Running"}})
        # Like kind's provisioner, this one waits for the first consumer.
        claim = self.api.objects[CLAIMS, "ml", volume["persistentVolumeClaim"]["claimName"]]
        if self.has_shared_storage or claim["spec"]["accessModes"] == ["ReadWriteOnce"]:
            claim["spec"]["volumeName"] = "volume"
            return self.api.put("pods", body | {"status": {"phase": "Running"}})
        self.api.put("events", event(claim, "ProvisioningFailed", "NodePath only supports ReadWriteOnce"))
        return self.api.put("pods", body)


@pytest.fixture
def cluster(api: FakeApi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv("DISTTRAIN_DEFAULT_IMAGE", raising=False)
    Path("train.py").write_text("print('hello')")
    fake, send, write = FakeCluster(api, tmp_path / "volumes"), HttpTransport.send, ExecPipe.write

    def intercept(transport: HttpTransport, request: Request) -> Response:
        return send(transport, request) if (body := fake.answer(request)) is None else Response(200, body)

    def observe(pipe: ExecPipe, data: bytes) -> None:
        if data.startswith(GZIP_MAGIC):
            fake.on_upload()
        write(pipe, data)

    monkeypatch.setattr(HttpTransport, "send", intercept)
    monkeypatch.setattr(ExecPipe, "write", observe)
    return fake


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with S3Server(tmp_path_factory.mktemp("s3")) as running:
        yield running


def start(cli: Cli, *arguments: str) -> str:
    result = cli("run", "--detach", *arguments)
    assert result.code == 0, result.err
    return result.out.strip()


def test_options_become_a_job_with_uploaded_source(cli: Cli, cluster: FakeCluster) -> None:
    Path("requirements.txt").write_text("peft")
    Path(".env").write_text("TOKEN=1")
    cluster.api.put(CLAIMS, {"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteMany"]}})
    options = "--workers 2 --gpus 4 --pip requirements.txt --pip rich -e A=1 --secret tokens --volume data:/data:ro"
    name = start(cli, *options.split(), "--queue", "team-a", *TRAIN, "--lr", "1")
    spec = cluster.api.objects[JOBS, "ml", name]["spec"]
    assert (spec["image"], spec["workers"], spec["args"]) == ("trainer:dev", 2, ["--lr", "1"])
    assert spec["resources"] == {"limits": {"nvidia.com/gpu": "4"}} and spec["queueName"] == "team-a"
    assert spec["pip"] == {"requirementsFile": "requirements.txt", "packages": ["rich"]}
    assert [variable["name"] for variable in spec["env"]] == ["HF_TOKEN", "WANDB_API_KEY", "A"]
    assert [(volume["mountPath"], volume["readOnly"]) for volume in spec["volumeMounts"]] == [("/data", True)]
    assert spec["checkpoint"]["volume"] == {"size": "10Gi", "accessModes": ["ReadWriteMany"]}
    digest = spec["source"]["archive"]["sha256"]
    archive = cluster.volumes / f"{name}-checkpoints" / name / "sources" / f"{digest}.tar.gz"
    assert hashlib.sha256(archive.read_bytes()).hexdigest() == digest
    with tarfile.open(archive) as tar:
        assert tar.getnames() == ["requirements.txt", "train.py"]
    assert cluster.list("pods") == []
    assert start(cli, *TRAIN) != name


def test_source_goes_to_the_bucket(cli: Cli, server: S3Server, cluster: FakeCluster) -> None:
    options = [f"--storage=s3://{BUCKET}/runs/", *(f"--env={name}={value}" for name, value in server.env.items())]
    for mistake, message in (
        ("--env=AWS_SECRET_ACCESS_KEY=wrong", "denies access"),
        ("--env=AWS_ACCESS_KEY_ID=reader", "denies access"),
        ("--storage=s3://missing", "does not exist"),
        ("--resume=typo", "nothing to resume"),
    ):
        result = cli("run", "--detach", *options, mistake, *TRAIN)
        assert result.code != 0 and message in result.err, result.err
        assert cluster.list(JOBS) == []
    name = start(cli, *options, *TRAIN)
    digest = cluster.list(JOBS)[0]["spec"]["source"]["archive"]["sha256"]
    command = server.build_rclone_command("cat", f":s3:{BUCKET}/runs/ml/{name}/sources/{digest}.tar.gz")
    assert hashlib.sha256(subprocess.check_output(command, env={})).hexdigest() == digest
    cluster.list(JOBS)[0]["status"] = SUCCEEDED
    assert "keep the job's storage" in cli("run", "-d", "--resume", name, "--storage=s3://other").err
    assert start(cli, "--resume", name) == name
    cluster.api.put("secrets", {"metadata": {"name": "s3"}, "stringData": server.env})
    for read in ("ls typo", "cp typo:out copy", "checkpoints typo", "export typo copy", "logs typo"):
        assert "no files of a job typo" in cli(*read.split(), options[0], "--secret=s3").err
    assert cluster.list("pods") == cluster.list(CLAIMS) == []


def test_refused_shared_claim_falls_back_to_one_node(cli: Cli, cluster: FakeCluster) -> None:
    cluster.has_shared_storage = False
    result = cli("run", "--detach", "--workers=2", *TRAIN)
    assert result.code == 0 and "the job stays on one node" in result.err, result.err
    (claim,), (job,) = cluster.list(CLAIMS), cluster.list(JOBS)
    assert claim["spec"]["accessModes"] == job["spec"]["checkpoint"]["volume"]["accessModes"] == ["ReadWriteOnce"]
    assert cluster.list("pods") == []


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("--max-upload-size 0.001Ki --secret tokens", "The largest files are train.py"),
        ("--exclude *.py", "would not be uploaded"),
        ("--workers 0", "spec.workers"),
        ("--volume absent:/data", "no PersistentVolumeClaim 'absent'"),
        ("--volume ./data:/data", "not the name of a claim"),
        ("--secret TOKEN=value", "not a value"),
        ("--pip absent.txt", "cannot read absent.txt"),
        ("--memory 16", "not a size with a unit"),
        ("--resume absent", "nothing to resume"),
        ("--claim a --storage-size 1Gi", "--claim names an existing claim"),
        ("--output-dir out", "only to --local"),
    ],
)
def test_refusal_creates_nothing(cli: Cli, cluster: FakeCluster, arguments: str, expected: str) -> None:
    before = cluster.api.version()
    result = cli("run", *arguments.split(), *TRAIN)
    assert (result.code, result.out, cluster.api.version()) == (2, "", before)
    assert expected in result.err


@pytest.mark.parametrize("is_reachable", [True, False])
def test_dry_run_prints_valid_manifest(cli: Cli, cluster: FakeCluster, is_reachable: bool) -> None:
    before, cluster.is_reachable = cluster.api.version(), is_reachable
    result = cli("run", "--dry-run", "-o", "yaml", "--secret", "tokens:KEY", *TRAIN)
    assert (result.code, cluster.api.version()) == (0, before), result.err
    manifest = yaml.safe_load(result.out)
    assert check(manifest) == []
    cluster.is_reachable = True
    assert cluster.api.objects[JOBS, "ml", start(cli, *TRAIN)]["spec"]["source"] == manifest["spec"]["source"]


def test_interrupted_upload_leaves_nothing(cli: Cli, cluster: FakeCluster) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    cluster.on_upload = interrupt
    assert cli("run", *TRAIN).code == 130
    assert cluster.list(JOBS) == cluster.list(CLAIMS) == cluster.list("pods") == []


def test_repeated_command_reuses_abandoned_claim(cli: Cli, cluster: FakeCluster) -> None:
    def disconnect() -> None:
        cluster.is_reachable = False
        raise KeyboardInterrupt

    cluster.on_upload = disconnect
    assert "repeating the command reuses it" in cli("run", *TRAIN).err
    cluster.is_reachable, cluster.on_upload = True, lambda: None
    name = start(cli, *TRAIN)
    assert [claim["metadata"]["name"] for claim in cluster.list(CLAIMS)] == [f"{name}-checkpoints"]
    cluster.api.remove(JOBS, name)
    assert start(cli, *TRAIN) != name


def test_claim_of_unconfirmed_job_is_not_reused(
    cli: Cli, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = cluster.answer

    def lose_response(request: Request) -> Any:
        body = answer(request)
        if request.method == "PATCH":
            raise errors.Unreachable("the connection was lost")
        return body

    monkeypatch.setattr(cluster, "answer", lose_response)
    assert "may have been created" in cli("run", "--detach", *TRAIN).err
    monkeypatch.setattr(cluster, "answer", answer)
    name = cluster.list(JOBS)[0]["metadata"]["name"]
    cluster.api.remove(JOBS, name)
    assert start(cli, *TRAIN) != name


def test_repeated_command_replaces_failed_run(cli: Cli, cluster: FakeCluster) -> None:
    def fail_and_repeat() -> dict[str, Any]:
        cluster.api.status("first", **FAILED)
        return cluster.api.objects[JOBS, "ml", start(cli, "--name=first", *TRAIN)]["spec"]

    start(cli, "--name=first", "--memory=300Mi", *TRAIN)
    unchanged = fail_and_repeat()
    assert "resources" not in unchanged and "resume" not in unchanged["checkpoint"]
    Path("train.py").write_text("print('fixed')")
    edited = fail_and_repeat()
    assert edited["source"] != unchanged["source"] and edited["checkpoint"]["resume"] == "Never"
    cluster.api.status("first", **SUCCEEDED)
    assert "already exists" in cli("run", "--name=first", *TRAIN).err


def test_resume_keeps_a_claim_that_is_deleted_with_its_job(cli: Cli, cluster: FakeCluster) -> None:
    spec = {"checkpoint": {"volume": {"size": "1Gi", "whenDeleted": "Delete"}}, "command": ["python", "train.py"]}
    manifest = {"apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob", "metadata": {"name": "first"}}
    Path("job.json").write_text(json.dumps(manifest | {"spec": spec}))
    start(cli, "--name=first", "-f", "job.json")
    claim = cluster.api.objects["persistentvolumeclaims", "ml", "first-checkpoints"]
    assert claim["metadata"]["labels"]["disttrain.dev/delete-with-job"] == "true"
    cluster.api.status("first", **FAILED)
    start(cli, "--resume=first")
    assert cluster.metadata_patches == [{"annotations": {"disttrain.dev/keep-claim": "true"}}]
    successor = cluster.api.objects[JOBS, "ml", "first"]
    assert successor["spec"]["checkpoint"]["volume"]["whenDeleted"] == "Delete"
    assert "disttrain.dev/keep-claim" not in successor["metadata"].get("annotations", {})


def test_resume(cli: Cli, cluster: FakeCluster) -> None:
    def get_job() -> dict[str, Any]:
        return cluster.api.objects[JOBS, "ml", "first"]

    start(cli, "--name=first", "--workers=2", "--fresh", *TRAIN)
    assert "is still" in cli("run", "--resume=first", *TRAIN).err
    assert "already exists" in cli("run", "--name=first", *TRAIN).err
    old = cluster.api.status("first", **FAILED)

    Path("train.py").write_text("print('edited')")
    assert "differs from job first in the files" in cli("run", "--resume=first", *TRAIN).err
    assert get_job() == old

    start(cli, "--resume=first")
    assert get_job()["metadata"]["uid"] != old["metadata"]["uid"]
    assert get_job()["spec"]["checkpoint"]["resume"] == "IfUnchanged", "it must also continue after a success"
    assert get_job()["spec"]["source"] == old["spec"]["source"]

    cluster.api.status("first", **FAILED)
    start(cli, "--resume=first", "--checkpoint-resume=Always", *TRAIN)
    assert get_job()["spec"]["source"] != old["spec"]["source"] and get_job()["spec"]["workers"] == 2

    cluster.api.remove(JOBS, "first")
    assert "files of an earlier job" in cli("run", "--name=first", *TRAIN).err
    (cluster.volumes / "first-checkpoints/first/work").mkdir()
    assert "files of an earlier job" in cli("run", "-d", "--name=first", "--claim=first-checkpoints", *TRAIN).err
    assert "has no folder typo" in cli("run", "--resume=typo", "--claim=first-checkpoints", *TRAIN).err
    assert start(cli, "--resume=first", *TRAIN) == "first"
    assert len(cluster.list(CLAIMS)) == 1 and len(list(cluster.volumes.glob("*/first/sources/*.gz"))) == 2


@pytest.mark.parametrize(("status", "code"), [(SUCCEEDED, 0), (FAILED, 1)])
def test_logs_and_result(cli: Cli, cluster: FakeCluster, status: dict[str, Any], code: int) -> None:
    def run_job() -> None:
        api = cluster.api
        until(lambda: cluster.list(JOBS))
        api.print("first-0", "[rank 0] the last line")
        api.end_log("first-0")
        api.put("pods", pod("first", 0, phase="Succeeded"))
        api.status("first", **status)

    threading.Thread(target=run_job, daemon=True).start()
    result = cli("run", "--name=first", *TRAIN)
    assert (result.code, result.out) == (code, "[rank 0] the last line\n")
    has_download = result.err.splitlines()[-1] == "disttrain cp first:. disttrain-runs/first -n ml"
    assert has_download == (code == 0), "a job that failed before its first step has no results"
    assert "submit it" not in result.err


def test_list_files(cli: Cli, cluster: FakeCluster) -> None:
    Path(".env").write_text("")
    result = cli("run", "--list-files")
    assert (result.code, result.out.split()) == (0, ["14", "B", "train.py"])
    assert "left out .env: it may contain credentials" in result.err


def print_square(number: int) -> None:
    print(number**2)


def test_function_is_uploaded_and_metrics_are_read(cli: Cli, cluster: FakeCluster, tmp_path: Path) -> None:
    client = Client()
    job = client.get_job(client.train(print_square, func_args={"number": 7}, workers=2))
    folder = cluster.volumes / job.claim_name / job.name
    with tarfile.open(folder / "sources" / f"{job.spec['source']['archive']['sha256']}.tar.gz") as archive:
        assert archive.getnames() == job.spec["command"][1:], "the working directory is not uploaded"
        script = archive.extractfile(job.spec["command"][1]).read()
    assert subprocess.run([sys.executable, "-S"], input=script, capture_output=True, check=True).stdout == b"49\n"

    assert client.get_job_metrics(job.name) == {}
    records = (
        HistoryRecord(kind=RecordKind.PROGRESS, job=job.uid, incarnation=1, step=n, time=0, values={"loss": 1 / n})
        for n in (1, 2)
    )
    (folder / "logs").mkdir()
    (folder / "logs/history.jsonl").write_bytes(b"".join(map(encode_record, records)))
    assert client.get_job_metrics(job.name) == {"loss": [(1, 1.0), (2, 0.5)]}


def test_runtime_supplies_the_image_and_the_user(
    cli: Cli, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTTRAIN_DEFAULT_IMAGE", "default:1")
    runtime = make_runtime("env", kind="TrainRuntime")
    cluster.api.put("trainruntimes", runtime | {"metadata": {"name": "gpu"}})
    assert Client().get_runtime("gpu")["spec"] == runtime["spec"]
    refused = cli("run", "--detach", "--runtime", "gpu", "--gpus", "1", *TRAIN)
    assert refused.code == 2 and "resources.limits.nvidia.com/gpu" in refused.err and not cluster.list(CLAIMS)

    name = start(cli, "--runtime", "gpu", "-e", "A=1", *TRAIN)
    spec = cluster.api.objects[JOBS, "ml", name]["spec"]
    assert spec["runtimeRef"] == {"name": "gpu", "kind": "TrainRuntime"} and not {"image", "template"} & spec.keys()
    uploader = next(raw for _, _, kind, raw in cluster.api.history if kind == "pods")
    assert uploader["spec"]["securityContext"]["runAsUser"] == 1234, "the workers must own the uploaded files"


def test_variable_replaces_default_image(cli: Cli, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISTTRAIN_DEFAULT_IMAGE", "mine:1")
    assert cluster.api.objects[JOBS, "ml", start(cli, *TRAIN)]["spec"]["image"] == "mine:1"


def test_function_uploads_directory_without_credentials(cli: Cli, cluster: FakeCluster) -> None:
    Path(".env").write_text("TOKEN=1")
    Client().train(print_square, func_args={"number": 7}, directory=".")
    (path,) = cluster.volumes.glob("*/*/sources/*.tar.gz")
    with tarfile.open(path) as archive:
        assert sorted(archive.getnames()) == ["disttrain_function.py", "train.py"]
