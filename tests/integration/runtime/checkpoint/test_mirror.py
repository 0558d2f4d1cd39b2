"""The mirror process against an S3 server that may be unreachable, slow or damaged."""

from __future__ import annotations

import os
import signal
import socket
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from disttrain_contract.messages import RemoteCopy
from disttrain_runtime.checkpoint.fence import FenceHolder
from disttrain_runtime.checkpoint.remote.mirror import RETRY_SECONDS, Mirror
from disttrain_runtime.checkpoint.remote.store import PART_BYTES, Store, StoreError, connect
from support.checkpoints import CheckpointDir
from support.harness.s3_server import BUCKET, SECRET, S3Server
from support.remote_checkpoints import commit_fake_checkpoint, list_remote_steps, new_volume


@pytest.fixture
def mirrors() -> Iterator[list[Mirror]]:
    """A list of mirrors that are closed after the test."""
    made: list[Mirror] = []
    yield made
    for mirror in made:
        mirror.close()


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with S3Server(tmp_path_factory.mktemp("s3")) as running:
        yield running


@pytest.fixture
def s3(server: S3Server, monkeypatch: pytest.MonkeyPatch) -> str:
    """A unique S3 URL. The endpoint and credentials are set in the environment, as in a pod."""
    for name, value in server.env.items():
        monkeypatch.setenv(name, value)
    return f"s3://{BUCKET}/{uuid.uuid4().hex}/default/mnist"


def make_mirror(job: CheckpointDir, url: str, mirrors: list[Mirror], keep: int = 2) -> Mirror:
    mirrors.append(Mirror(url, job.volume.job_dir, keep))
    return mirrors[-1]


def copy(job: CheckpointDir, mirror: Mirror, step: int) -> RemoteCopy:
    commit_fake_checkpoint(job, step)
    events = mirror.offer(job.fence, step) + mirror.flush(60)
    return events[-1]


def wait_for_results(mirror: Mirror) -> list[RemoteCopy]:
    """Poll until the mirror returns results."""
    deadline = time.monotonic() + 60
    while not (events := mirror.poll()):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return events


def test_restore_from_s3_after_volume_loss(job: CheckpointDir, s3: str, mirrors: list[Mirror]) -> None:
    """The uploading and downloading processes share nothing but the store."""
    mirror = make_mirror(job, s3, mirrors)
    for step in (10, 20, 30):
        event = copy(job, mirror, step)
        assert (event.step, event.reason, event.url) == (step, "", s3)
        assert event.digest.startswith("sha256:")
    assert list_remote_steps(connect(s3)) == [30, 20]
    fresh = new_volume(job, FenceHolder("uid", 2))
    response = make_mirror(fresh, s3, mirrors).fetch(fresh.fence, fresh.expected, ())
    assert (response.step, response.digest, response.reason) == (30, event.digest, "")
    for file in job.volume.path(30).iterdir():
        assert (fresh.volume.path(30) / file.name).read_bytes() == file.read_bytes()
    assert copy(job, mirror, 40).reason == "RemoteFenced"
    assert list_remote_steps(connect(s3)) == [30, 20]


def test_step_replaced_during_upload_is_uploaded_again(
    job: CheckpointDir, tmp_path: Path, mirrors: list[Mirror]
) -> None:
    mirror = make_mirror(job, f"file://{tmp_path}/remote", mirrors)
    commit_fake_checkpoint(job, 10)
    mirror.offer(job.fence, 10, is_new=True)
    assert mirror._process.has_response(60)
    commit_fake_checkpoint(job, 10, header=b"second")
    first, second = mirror.offer(job.fence, 10, is_new=True) + mirror.flush(60)
    assert first.digest != second.digest and not second.reason


def test_corrupted_copy_falls_back_to_previous(job: CheckpointDir, s3: str, mirrors: list[Mirror]) -> None:
    mirror = make_mirror(job, s3, mirrors)
    for step in (10, 20):
        copy(job, mirror, step)
    flip(connect(s3), "step-00000020")
    fresh = new_volume(job, FenceHolder("uid", 2))
    response = make_mirror(fresh, s3, mirrors).fetch(fresh.fence, fresh.expected, ())
    assert response.step == 10
    assert response.skipped == ("remote step 20: model.safetensors does not match its digest",)


def flip(store: Store, step: str) -> None:
    (name,) = [n for n in store.list_directories("checkpoints") if n.startswith(step)]
    path = f"checkpoints/{name}/model.safetensors"
    data = bytearray(store.get(path, 10**6) or b"")
    data[len(data) // 2] ^= 0x10
    store.put(path, bytes(data))


def test_missing_bucket_is_reported(job: CheckpointDir, s3: str, mirrors: list[Mirror]) -> None:
    event = copy(job, make_mirror(job, "s3://nowhere/prefix", mirrors), 10)
    assert event.reason == "RemoteMissing"
    assert "s3://nowhere/prefix" in event.message


def test_unreachable_store_is_reported_and_retried(
    job: CheckpointDir, s3: str, mirrors: list[Mirror], monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    with monkeypatch.context() as patch, socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))  # The port is bound but not listening.
        patch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed_port.getsockname()[1]}")
        mirror = Mirror(s3, job.volume.job_dir, 2, lambda: now)
        mirrors.append(mirror)
        commit_fake_checkpoint(job, 10)
        assert mirror.offer(job.fence, 10) == []
        (event,) = wait_for_results(mirror)
        assert event.reason == "RemoteUnreachable"
    os.kill(mirror.pid or 0, signal.SIGKILL)  # Its replacement inherits the working endpoint.
    assert mirror.poll() == [], "the retry is delayed"
    now += RETRY_SECONDS
    events = []
    while not any(e.reason == "" for e in events):
        events += wait_for_results(mirror)
        now += RETRY_SECONDS
    assert list_remote_steps(connect(s3)) == [10]


def test_hung_store_does_not_block_training(
    job: CheckpointDir, s3: str, mirrors: list[Mirror], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server accepts connections but never responds."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{silent.getsockname()[1]}")
        mirror = make_mirror(job, s3, mirrors)
        for step in (10, 20, 30):
            commit_fake_checkpoint(job, step)
            assert mirror.offer(job.fence, step) == []
        assert mirror.poll() == []
        (late,) = mirror.flush(0.2)
        assert (late.step, late.reason) == (10, "RemoteSlow")
        mirror.close()


def test_only_newest_pending_step_is_uploaded(job: CheckpointDir, tmp_path: Path, mirrors: list[Mirror]) -> None:
    url = f"file://{tmp_path}/remote"
    mirror = make_mirror(job, url, mirrors)
    for step in (10, 20, 30):
        commit_fake_checkpoint(job, step)
    for step in (10, 20, 30):  # All three are offered before the process has started.
        mirror.offer(job.fence, step)
    assert [e.step for e in mirror.flush(60)] == [10, 30]
    assert list_remote_steps(connect(url)) == [30, 10]


def test_last_step_is_uploaded_after_failed_upload(job: CheckpointDir, tmp_path: Path, mirrors: list[Mirror]) -> None:
    """Training ends during the upload of step 10, which is no longer on the volume."""
    url = f"file://{tmp_path}/remote"
    mirror = make_mirror(job, url, mirrors)
    commit_fake_checkpoint(job, 20)
    mirror.offer(job.fence, 10)
    mirror.offer(job.fence, 20)
    assert [(e.step, e.reason) for e in mirror.flush(60)] == [(10, "NotVerified"), (20, "")]
    assert list_remote_steps(connect(url)) == [20]


def test_fetch_ignores_response_of_pending_upload(job: CheckpointDir, tmp_path: Path, mirrors: list[Mirror]) -> None:
    """Otherwise the store would appear empty, and training would start from step 0."""
    mirror = make_mirror(job, f"file://{tmp_path}/remote", mirrors)
    copy(job, mirror, 10)
    mirror.offer(job.fence, 20)
    response = mirror.fetch(job.fence, job.expected, ())
    assert response.name and (response.step, response.reason) == (10, "")


def test_mirror_killed_during_upload_is_replaced(job: CheckpointDir, tmp_path: Path, mirrors: list[Mirror]) -> None:
    url = f"file://{tmp_path}/remote"
    mirror = make_mirror(job, url, mirrors)
    copy(job, mirror, 10)
    commit_fake_checkpoint(job, 20)
    directory = tmp_path / "remote" / "checkpoints" / f"step-00000020-{job.fence.claimant[:8]}"
    directory.mkdir()
    (directory / "structure.json#1").touch()  # obstore gives such a name to an unfinished file.
    assert mirror.pid
    os.kill(mirror.pid, signal.SIGSTOP)
    mirror.offer(job.fence, 20)
    assert mirror.poll() == []
    os.kill(mirror.pid or 0, signal.SIGKILL)
    (event,) = wait_for_results(mirror)
    assert (event.reason, event.step) == ("RemoteFailed", 20)
    assert "SIGKILL" in event.message
    assert copy(job, mirror, 30).reason == ""
    assert list_remote_steps(connect(url)) == [30, 10]
    assert not directory.exists(), "the incomplete upload is deleted"


def test_failure_to_start_mirror_is_reported(
    job: CheckpointDir, tmp_path: Path, mirrors: list[Mirror], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refused(*_: object, **__: object) -> None:
        raise OSError("Resource temporarily unavailable")

    monkeypatch.setattr("disttrain_runtime.checkpoint.helper_process.subprocess.Popen", refused)
    commit_fake_checkpoint(job, 10)
    (event,) = make_mirror(job, f"file://{tmp_path}/remote", mirrors).offer(job.fence, 10)
    assert (event.reason, event.step) == ("RemoteFailed", 10)


def test_retention_passes_emptied_directories(job: CheckpointDir, s3: str, mirrors: list[Mirror]) -> None:
    """SeaweedFS still lists a directory for a while after its last file is gone."""
    mirror = make_mirror(job, s3, mirrors, keep=3)
    assert {copy(job, mirror, step).message for step in range(10, 101, 10)} == {""}
    assert list_remote_steps(connect(s3)) == [100, 90, 80]


def test_interrupted_write_keeps_old_file(s3: str) -> None:
    def fail_midway() -> Iterator[bytes]:
        yield bytes(2 * PART_BYTES)
        raise OSError("the volume is gone")

    store = connect(s3)
    data = os.urandom(2 * PART_BYTES + 1)
    store.write("a/b [1]%é", [data], len(data))
    with pytest.raises(StoreError, match="the volume is gone"):
        store.write("a/b [1]%é", fail_midway(), len(data))
    assert b"".join(store.read("a/b [1]%é")) == data
    store.remove("a", first="absent")
    assert not store.exists("a/b [1]%é")


def test_renewed_credentials_file_is_used(
    job: CheckpointDir, s3: str, mirrors: list[Mirror], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "keys"))
    monkeypatch.setenv("AWS_PROFILE", "team")
    mirror = make_mirror(job, s3, mirrors)
    for key, reason in (("unknown", "RemoteDenied"), ("reader", "RemoteDenied"), ("writer", "")):
        (tmp_path / "keys").write_text(f"[team]\naws_access_key_id = {key}\naws_secret_access_key = {SECRET}\n")
        assert copy(job, mirror, 10).reason == reason


def test_image_needs_no_certificates(s3: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", "/absent")
    monkeypatch.setenv("SSL_CERT_DIR", "/absent")
    assert connect(s3).list_directories("") == ()


CLOSED = "http://127.0.0.1:1"


@pytest.mark.parametrize(
    ("url", "env", "reason"),
    [
        ("s3://b", {"AWS_METADATA_ENDPOINT": CLOSED}, "RemoteDenied"),
        ("s3://b", {"AWS_ACCESS_KEY_ID": "alone"}, "RemoteDenied"),
        ("gs://b", {"GOOGLE_APPLICATION_CREDENTIALS": "/absent"}, "RemoteDenied"),
        ("gs://b", {"GOOGLE_SERVICE_ACCOUNT_KEY": "{}"}, "RemoteDenied"),
        ("az://b", {}, "RemoteMissing"),
        ("az://b", {"AZURE_STORAGE_ACCOUNT_NAME": "a", "AZURE_STORAGE_ACCOUNT_KEY": "!"}, "RemoteDenied"),
        (
            "az://b",
            {"AZURE_STORAGE_ACCOUNT_NAME": "a", "AZURE_ENDPOINT": CLOSED, "AZURE_STORAGE_SAS_KEY": "sig=hidden"},
            "RemoteUnreachable",
        ),
    ],
)
def test_errors_are_classified(
    url: str, env: dict[str, str], reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [name for name in os.environ if name.startswith(("AWS_", "AZURE_", "GOOGLE_"))]:
        monkeypatch.delenv(name)
    for name, value in (env | {"HOME": str(tmp_path)}).items():
        monkeypatch.setenv(name, value)
    with pytest.raises(StoreError) as caught:
        connect(url).list_directories("")
    assert caught.value.reason == reason, str(caught.value)
    assert "hidden" not in str(caught.value)
