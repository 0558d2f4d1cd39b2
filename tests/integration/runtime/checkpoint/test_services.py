"""Remote storage with the passing errors and the limits of real object stores and token services."""

import os
from dataclasses import replace

import pytest

from disttrain_contract.failures import NEVER_RETRIED
from disttrain_runtime.agent.preparation.errors import SourceError
from disttrain_runtime.checkpoint.fence import FenceHolder
from disttrain_runtime.checkpoint.remote import store as stores
from disttrain_runtime.checkpoint.remote.checkpoints import RemoteCheckpoints
from disttrain_runtime.checkpoint.remote.patience import may_pass
from disttrain_runtime.checkpoint.remote.store import StoreError, connect
from disttrain_runtime.checkpoint.sharing import CheckpointFile
from disttrain_runtime.errors import WorkerError
from support.fakes.bucket import CUT, ERROR_IN_SUCCESS, Fault
from support.remote_checkpoints import commit_fake_checkpoint, new_volume
from support.scenarios.service_faults import PHASES, URL, Pod, draw_schedule, run_schedule, use_fake_bucket

PART = 64 * 1024


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    monkeypatch.setattr(stores, "PART_BYTES", PART)
    monkeypatch.setattr(stores, "_CHUNK_BYTES", PART // 8)
    monkeypatch.setattr(stores, "_TOKEN_PAUSES", (0, 0))
    with use_fake_bucket(tmp_path / "cloud") as running:
        yield running


@pytest.fixture
def no_transfer_retries(monkeypatch):
    """Behave as if obstore's time for retries had run out."""
    monkeypatch.setattr(stores, "_TRANSFER_RETRIES", {"max_retries": 0})


def test_token_is_kept_until_it_is_refused(bucket):
    for _ in range(5):
        connect(URL).put("a", b"a")
    assert bucket.counts["tokens"] == 1
    bucket.faults = [Fault("AccessDenied")]
    with pytest.raises(StoreError, match="denies access"):
        connect(URL).put("a", b"a")
    connect(URL).put("a", b"a")
    assert bucket.counts["tokens"] == 2


@pytest.mark.parametrize("code", ["Throttling", "IDPCommunicationError", "InvalidIdentityToken"])
def test_passing_token_error_is_repeated(bucket, code):
    bucket.faults = [Fault(code, count=2)]
    assert connect(URL).list_files("") == {}


@pytest.mark.parametrize("kind", ["Throttling", ERROR_IN_SUCCESS])
def test_persistent_error_of_the_service_is_an_outage(bucket, no_transfer_retries, kind):
    bucket.faults = [Fault(kind, count=100)]
    with pytest.raises(StoreError) as caught:
        connect(URL).write("a", [bytes(2 * PART)], 2 * PART)
    assert caught.value.reason == "RemoteUnreachable"


def test_error_without_a_body_may_pass(bucket):
    bucket.faults = [Fault("RequestTimeout", "^HEAD")]
    with pytest.raises(StoreError) as caught:
        connect(URL).size("a")
    assert may_pass(caught.value.reason, 0)


@pytest.mark.parametrize("size", [0, 1, PART, 20 * PART + 1])
def test_file_is_read_once_and_in_parallel(bucket, size):
    bucket.objects["team/mnist/a"] = data = os.urandom(size)
    bucket.bytes_per_second = 10 * PART
    assert b"".join(connect(URL).read("a")) == data
    assert bucket.counts["sent"] == size and (bucket.counts["connections"] > 4) == (size > PART)
    assert b"".join(connect(URL).read("a", offset=size // 2)) == data[size // 2 :]


def test_cut_download_resumes_at_any_age(bucket, no_transfer_retries):
    bucket.objects["team/mnist/a"] = data = os.urandom(3 * PART)
    bucket.faults = [Fault(CUT, "^GET", count=2)]
    assert b"".join(connect(URL).read("a")) == data
    assert bucket.counts["sent"] < 4 * PART


def test_failed_upload_repeats_no_finished_file(bucket, no_transfer_retries, job):
    job.commit(1, {name: CheckpointFile([os.urandom(2 * PART)]) for name in ("a", "b", "c")}, framework="other")
    bucket.faults, verified = [Fault("SlowDown", r"/c\?partNumber=2")], set()
    with pytest.raises(StoreError):
        RemoteCheckpoints(connect(URL), job.fence, verified=verified).copy(job.volume, 1, 1)
    bucket.counts.clear()
    RemoteCheckpoints(connect(URL), job.fence, verified=verified).copy(job.volume, 1, 1)
    assert bucket.counts["received"] < 4 * PART and not verified
    fresh = new_volume(job, FenceHolder("uid", 2))
    assert RemoteCheckpoints(connect(URL), fresh.fence).fetch(fresh.volume, fresh.expected, ()).step == 1


def test_kept_folders_cause_no_requests(bucket, job):
    bucket.keeps_folders = True
    requests = []
    for step in range(1, 9):
        commit_fake_checkpoint(job, step)
        bucket.counts.clear()
        RemoteCheckpoints(connect(URL), job.fence).copy(job.volume, step, 2)
        requests.append(bucket.counts["requests"])
    assert requests[-1] == requests[3]


@pytest.mark.parametrize(("incarnation", "is_final"), [(1, True), (2, False)])
def test_persistent_denial_is_final_only_for_a_new_job(bucket, job, tmp_path, monkeypatch, incarnation, is_final):
    monkeypatch.setenv("_DISTTRAIN_DENIAL_SECONDS", "0")
    bucket.faults = [Fault("AccessDenied", count=1000)]
    pod = Pod(tmp_path, incarnation)
    with pytest.raises(SourceError, match="denies access"):
        pod.preparation.download_prepared()
    pod.store.claim()
    with pytest.raises(WorkerError, match="denies access") as caught:
        pod.store.find(pod.store.volume, job.expected, None)
    pod.close()
    assert (caught.value.failure_class in NEVER_RETRIED) == is_final


def test_denials_are_waited_out_in_each_phase(tmp_path):
    faults = [Fault("InvalidIdentityToken", count=4), Fault("AccessDenied", "checkpoints")]
    run_schedule({phase: [replace(fault) for fault in faults] for phase in PHASES}, tmp_path)


def test_random_schedule_loses_nothing(tmp_path):
    run_schedule(draw_schedule(0), tmp_path)
