"""Reads a job that has only a bucket. The writer, the pod's program and the S3 server are real."""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest

from disttrain.sdk import Bucket, Client, errors
from disttrain.sdk.volume.manifest import AccessRequest, build_bucket_pod
from disttrain_operator.manifests.pod import RuntimeImage
from disttrain_runtime.checkpoint.remote.checkpoints import RemoteCheckpoints
from disttrain_runtime.checkpoint.remote.store import connect
from disttrain_runtime.optional.bucket.job_files import PodFiles
from disttrain_runtime.optional.bucket.view import list_job_files
from disttrain_runtime.run_record import RunRecord
from support.api_objects import job
from support.checkpoints import make_checkpoint_dir
from support.fakes.api import JOBS
from support.fakes.volume_pods import VolumePods
from support.harness.s3_server import BUCKET, S3Server
from support.remote_checkpoints import commit_fake_checkpoint

WEIGHTS = os.urandom(3_000_000)
RUN = RunRecord(job_uid="uid", entrypoint="train.py")


class Worker:
    """Writes the files of the job `mnist`, as its agent does."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.directory = directory
        self.url = f"s3://{BUCKET}/{uuid.uuid4().hex}"
        self.store = connect(f"{self.url}/ml/mnist")
        self._files = PodFiles(lambda: self.store, directory, RUN.job_uid)
        self._files.begin(1, 0, 1, RUN, "Always")
        self._files.write_base(RUN, "Always")
        self._files.enter()
        self._files.upload()

    def save(self, name: str, data: bytes) -> None:
        (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / name).write_bytes(data)
        self._files.upload(is_final=True)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with S3Server(tmp_path_factory.mktemp("s3")) as running:
        yield running


@pytest.fixture
def worker(server: S3Server, pods: VolumePods, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Worker:
    monkeypatch.setattr("disttrain.sdk.volume.download.SETTLE_SECONDS", 0)
    with monkeypatch.context() as patch:  # The client has no credentials.
        for name, value in server.env.items():
            patch.setenv(name, value)
        writer = Worker(tmp_path / "mnist")
    env = [{"name": name, "value": value} for name, value in server.env.items()]
    pods.api.put(JOBS, job(checkpoint={"remote": writer.url}, env=env))
    writer.save("work/out/model", WEIGHTS)
    return writer


def call_before_send(pods: VolumePods, action: Callable[[], None]) -> None:
    def intercept(data: bytes, before: int) -> bytes:
        if data.startswith(b'{"method": "send"'):
            pods.to_pod = lambda data, before: data
            action()
        return data

    pods.to_pod = intercept


def test_files_links_and_logs(client: Client, worker: Worker, tmp_path: Path) -> None:
    for name, target in {
        "best": "/checkpoints/mnist/work/out",
        "last": "out/model",
        "loop": "loop",
        "up": "..",
    }.items():
        (worker.directory / "work" / name).symlink_to(target)
    worker.save("logs/start-0001/rank-0.log", b"one\ntwo\n")
    with client.open_files("mnist") as files:
        assert {file.path: file.kind for file in files.list(".", recursive=True)} == {
            "best": "directory", "best/model": "file", "last": "file", "loop": "other", "out": "directory",
            "out/model": "file", "up": "other",
        }  # fmt: skip
        assert [files.download("best", tmp_path / "copy").transferred for _ in range(2)] == [len(WEIGHTS), 0]
        assert (tmp_path / "copy/model").read_bytes() == WEIGHTS
        assert files.read("last", 5, 7) == WEIGHTS[5:12]
        assert [line.text for line in files.logs(tail=1)] == ["two"]


def test_damaged_object_is_refused(client: Client, worker: Worker, tmp_path: Path) -> None:
    worker.store.put(list_job_files(worker.store)["work/out/model"].key, WEIGHTS[::-1])
    with pytest.raises(errors.DigestMismatch, match="recorded digest"):
        client.download("mnist", "out/model", tmp_path / "copy")
    assert not (tmp_path / "copy").exists()


@pytest.mark.parametrize("change", ["same size", "shorter", "longer"])
def test_file_replaced_during_copy(
    client: Client, worker: Worker, pods: VolumePods, tmp_path: Path, change: str
) -> None:
    new = {"same size": WEIGHTS[::-1], "shorter": b"new", "longer": b"new" + WEIGHTS}[change]
    old = list_job_files(worker.store)["work/out/model"].key

    def replace() -> None:
        worker.save("work/out/model", new)
        worker.store.delete([old])

    call_before_send(pods, replace)
    assert client.download("mnist", "out/model", tmp_path / "copy").path.read_bytes() == new


def test_lost_connection_continues(client: Client, worker: Worker, pods: VolumePods, tmp_path: Path) -> None:
    pods.from_pod = lambda data, before: None if before > 1_500_000 else data
    result = client.download("mnist", "out/model", tmp_path / "copy")
    assert result.path.read_bytes() == WEIGHTS
    assert result.transferred == len(WEIGHTS) and len(pods.created) > 1


def test_deleted_job(client: Client, worker: Worker, pods: VolumePods, server: S3Server) -> None:
    worker.save("logs/agents/agent-0.log", b"hello\n")
    del pods.api.objects[JOBS, "ml", "mnist"]
    pods.api.put("secrets", {"metadata": {"name": "s3"}, "stringData": server.env})
    assert [line.text for line in client._cluster.read_logs("mnist", storage=Bucket(worker.url, ("s3",)))] == ["hello"]
    defaults = {"defaultStorageUrl": worker.url, "defaultStorageSecret": "s3"}
    pods.api.objects["configmaps", "kube-public", "disttrain-client"]["data"] |= defaults
    for storage in (None, Bucket(worker.url)):
        assert [line.text for line in client._cluster.read_logs("mnist", storage=storage)] == ["hello"]


def test_checkpoints(client: Client, worker: Worker, tmp_path: Path) -> None:
    local = make_checkpoint_dir(worker.directory)
    commit_fake_checkpoint(local, 40)
    RemoteCheckpoints(worker.store, local.fence, RUN).copy(local.volume, 40, keep=2)
    assert [(c.step, c.integrity) for c in client.checkpoints("mnist", verify=True)] == [(40, "Verified")]
    assert client.download("mnist", "@latest", tmp_path / "copy").in_manifest == 2
    worker.store.delete([list_job_files(worker.store)["checkpoints/step-00000040/model.safetensors"].key])
    assert client.checkpoints("mnist", verify=True)[0].integrity == "Damaged"


def test_outage_is_retried(client: Client, worker: Worker, pods: VolumePods, server: S3Server) -> None:
    is_retrying = Event()

    def observe(data: bytes, before: int) -> bytes:
        if data == b"{}\n":
            is_retrying.set()
        return data

    pods.from_pod = observe
    server.stop()
    with ThreadPoolExecutor() as pool:
        listing = pool.submit(client.list_files, "mnist", "out")
        assert is_retrying.wait(60)
        server.start()
        assert [file.path for file in listing.result()] == ["out/model"]


def test_pod_gets_credentials_but_no_data_volumes() -> None:
    identity = {"azure.workload.identity/use": "true"}
    spec = {
        "volumes": [{"name": "key", "secret": {"secretName": "s"}}, {"name": "data", "persistentVolumeClaim": {}}],
        "volumeMounts": [{"name": "key", "mountPath": "/key"}, {"name": "data", "mountPath": "/data"}],
        "template": {"metadata": {"labels": identity}, "spec": {"serviceAccountName": "trainer"}},
    }
    pod = build_bucket_pod(AccessRequest(url="az://bucket/ml/mnist", spec=spec), RuntimeImage())
    assert [volume["name"] for volume in pod["spec"]["volumes"]] == ["disttrain-upload", "key"]
    assert pod["spec"]["serviceAccountName"] == "trainer"
    assert identity.items() <= pod["metadata"]["labels"].items()
