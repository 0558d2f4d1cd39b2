"""Tests the transfers of `spec.inputs` and `spec.outputs` as the agent runs them, with servers on loopback."""

from __future__ import annotations

import hashlib
import json
import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain_contract import env
from disttrain_contract.artifacts import Artifact
from disttrain_contract.env import CheckpointConfig, RunConfig, WorkerEnv
from disttrain_runtime.agent.preparation.errors import InputError, OutputError
from disttrain_runtime.agent.preparation.job import prepare_job
from disttrain_runtime.checkpoint.remote.listing import StoredFile
from disttrain_runtime.checkpoint.remote.store import StoreError
from disttrain_runtime.optional.artifacts import download, outputs, upload
from disttrain_runtime.optional.artifacts.files import Listing, RemoteFile, TransferError
from disttrain_runtime.optional.artifacts.sources import BucketSource
from disttrain_runtime.run_record import build_record, list_differences
from support.fakes.bucket import Fault
from support.fakes.hub import TOKEN, FakeHub
from support.harness.local_run import build_environment
from support.job_files import read_files
from support.scenarios.service_faults import use_fake_bucket

LARGE = random.Random(0).randbytes(2**20) * 33
"""It has two parts."""
MODEL = {"config.json": b"{}", "weights/model.safetensors": LARGE, "empty": b"", "a b%20#?.txt": b"odd name"}
HUB = Artifact(name="base", uri="hf://team/model")
DATA = Artifact(name="data", uri="s3://bucket/data")
OUT = Artifact(name="model", uri="s3://bucket/out", path="out")


class Claim:
    """A volume, and the pods of the jobs on it."""

    def __init__(self, folder, hub, bucket):
        self.folder, self.hub, self.bucket, self.activities = folder, hub, bucket, []

    def describe_pod(self, uid="a", pod="0", *, is_remote_only=False, **run):
        mount = self.folder / (f"disk-{pod}" if is_remote_only else "claim")
        checkpoint = CheckpointConfig(remote="s3://bucket/job", is_remote_only=True) if is_remote_only else None
        worker = WorkerEnv(
            job=uid, job_uid=uid, namespace="team", pod_name="", pod_uid="", pod_ip="", node_name="", worker_index=0,
            workers=1, operator_url="", checkpoint_mount=str(mount),
            run=RunConfig(command=("true",), checkpoint=checkpoint or CheckpointConfig(), **run),
        )  # fmt: skip
        mounts = {env.INPUT_STORE: mount / "store", env.INPUTS_DIR: self.folder / f"{uid}-{pod}"}
        variables = {name: str(path) for name, path in (mounts | {env.ARTIFACT_SECRETS: self.folder}).items()}
        variables |= self.hub.env | {"HF_HOME": str(self.folder / "hf")}
        return WorkerEnv.from_env(worker.to_env()), build_environment(variables)

    def prepare(self, *arguments, **run):
        return prepare_job(*self.describe_pod(*arguments, **run), self.activities.append)

    def fetch(self, artifact, *arguments, **run):
        links = self.prepare(*arguments, inputs=(artifact,), **run)[env.INPUTS_DIR]
        return read_files(Path(links, artifact.name).resolve())

    def add_secret(self, name, **keys):
        (self.folder / name).mkdir(exist_ok=True)
        for key, value in keys.items():
            (self.folder / name / key).write_text(value)

    def put(self, prefix, files):
        self.bucket.objects.update({f"{prefix}/{name}": data for name, data in files.items()})

    def get(self, prefix):
        return {
            key.removeprefix(f"{prefix}/"): data for key, data in self.bucket.objects.items() if key.startswith(prefix)
        }


@pytest.fixture
def claim(tmp_path, monkeypatch):
    monkeypatch.setenv("_DISTTRAIN_DENIAL_SECONDS", "0")
    with FakeHub() as hub, use_fake_bucket(tmp_path / "cloud") as bucket:
        yield Claim(tmp_path, hub, bucket)


def test_pods_and_jobs_share_one_download_that_survives_a_cut(claim):
    commit = claim.hub.commit("team/model", MODEL)
    claim.hub.cuts = 1
    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(lambda pod: claim.fetch(HUB, *pod), ["a0", "a1", "b0", "b1"]))
    assert all(result == MODEL for result in results)
    assert claim.hub.downloads.total() == 5  # Two small files, two parts, and the one that was cut.
    assert any(each.activity.endswith(" of 33 MiB") for each in claim.activities)
    (version,) = json.loads(claim.prepare(inputs=(HUB,))[env.INPUT_VERSIONS])
    assert (version["commit"], version["files"]) == (commit, 4)


@pytest.mark.parametrize("is_remote_only", [False, True])
def test_first_fetch_fixes_the_version_and_a_new_job_is_another_run(claim, is_remote_only):
    dataset = Artifact(name="text", uri="hf://datasets/team/text", exclude=("raw/",))
    claim.hub.commit("datasets/team/text", {"train.txt": b"old", "raw/big.txt": b"unused"})
    first = claim.prepare(inputs=(dataset,), is_remote_only=is_remote_only)
    claim.hub.commit("datasets/team/text", {"train.txt": b"new"})
    shutil.rmtree(first[env.INPUT_STORE])
    assert claim.fetch(dataset, "a", "1", is_remote_only=is_remote_only) == {"train.txt": b"old"}
    second = claim.prepare("b", inputs=(dataset,), is_remote_only=is_remote_only)
    records = (build_record("a", RunConfig(), each) for each in (first, second))
    assert list(list_differences(*records)) == ["the files of spec.inputs have changed"]


def test_new_pod_refuses_an_object_that_has_changed(claim):
    claim.put("data", MODEL | {"weights/": b""})
    assert claim.fetch(DATA, is_remote_only=True) == MODEL
    claim.put("data", {"added.txt": b"later"})
    assert claim.fetch(DATA, "a", "1", is_remote_only=True) == MODEL
    claim.put("data", {"config.json": b"[]"})
    with pytest.raises(InputError, match=r"config\.json was changed or deleted"):
        claim.fetch(DATA, "a", "2", is_remote_only=True)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"uri": "hf://team/typo"}, "the model team/typo does not exist or is private"),
        ({"revision": "v2"}, "has no branch, tag or commit v2"),
        ({"uri": "hf://team/gated"}, "is gated. Accept its terms"),
        ({"uri": "hf://team/escape"}, "'../outside', which would leave its folder"),
        ({"include": ("*.bin",)}, "no file that passes include and exclude"),
        ({"include": ("damaged",)}, "damaged does not match its checksum"),
        ({"secret": "other-keys"}, "has the keys token, but"),
        ({"uri": "s3://bucket/typo"}, "no files below s3://bucket/typo"),
        ({"uri": "s3://bucket/denied"}, "denies access"),
    ],
)
def test_unusable_input_names_its_cause(claim, fields, message):
    for name, files in {"model": {"damaged": b"12"}, "gated": {"a": b"1"}, "escape": {"../outside": b"1"}}.items():
        claim.hub.commit(f"team/{name}", files)
    claim.hub.gated.add("team/gated")
    claim.hub.damaged.add("damaged")
    claim.bucket.faults.append(Fault("AccessDenied", "prefix=denied", count=100))
    claim.add_secret("other-keys", token=TOKEN)
    with pytest.raises(InputError, match=f"cannot fetch input base: .*{message}"):
        claim.fetch(Artifact(**{"name": "base", "uri": HUB.uri} | fields))
    assert not list(claim.folder.rglob("outside")) and not (claim.folder / "a-0").exists()


def test_token_comes_from_a_late_secret_and_is_not_kept(claim, caplog):
    claim.hub.commit("team/model", {"config.json": b"{}"})
    claim.hub.gated.add("team/model")

    def report(preparation):
        claim.activities.append(preparation)
        if preparation.is_blocked:
            claim.add_secret("hub", HF_TOKEN=f"{TOKEN}\n")

    with caplog.at_level("DEBUG"):
        variables = prepare_job(*claim.describe_pod(inputs=(Artifact(name="base", uri=HUB.uri, secret="hub"),)), report)
    assert Path(variables[env.INPUTS_DIR], "base/config.json").read_text() == "{}"
    assert any("Secret hub does not exist" in each.activity for each in claim.activities)
    assert TOKEN not in repr([variables, claim.activities, caplog.text, read_files(claim.folder / "claim")])


def test_interrupted_download_continues(claim, monkeypatch):
    monkeypatch.setattr(download, "PART_BYTES", 1000)
    monkeypatch.setattr(download, "CONNECTIONS", 1)
    claim.put("data", files := {"large": LARGE[:10_000], "small": b"1"})
    source, target = BucketSource(DATA), claim.folder / "copy"
    listing = source.list_files()
    claim.bucket.faults.append(Fault("AccessDenied", "GET /bucket/data/", skip=6))
    with pytest.raises(StoreError):
        download.download(source, listing, target, print)
    assert not target.exists()
    download.download(source, listing, target, print)
    assert read_files(target) == files and claim.bucket.counts["sent"] == 10_001


def test_input_larger_than_the_volume_is_refused_before_its_download(claim):
    with pytest.raises(TransferError, match="it needs 1024 TiB, but the volume is full or has only"):
        download.download(BucketSource(DATA), Listing([RemoteFile("a", 2**50, "")]), claim.folder / "copy", print)
    assert not claim.bucket.counts and not list(claim.folder.glob("copy*"))


def write_result(folder):
    (folder / "weights").mkdir(parents=True)
    for name, data in MODEL.items():
        (folder / name).write_bytes(data)
    (folder / "link.json").symlink_to("config.json")
    (folder / "weights/cycle").symlink_to("..")
    return MODEL | {"link.json": b"{}"}


def test_used_destination_fails_only_a_job_that_has_not_started(claim):
    claim.prepare(outputs=(OUT,))
    claim.put("out", {"other": b"1"})
    claim.prepare("a", "1", outputs=(OUT,))
    with pytest.raises(OutputError, match="nothing was trained: s3://bucket/out already has other files"):
        claim.prepare("b", outputs=(OUT,))


def test_failed_upload_is_repeated_until_it_is_stored(claim, monkeypatch):
    monkeypatch.setattr(outputs, "FIRST_RETRY_SECONDS", 0)
    expected = write_result(claim.folder / "claim/a/out")
    claim.bucket.faults.append(Fault("AccessDenied", "PUT /bucket/out/config.json"))
    outputs.upload_outputs(*claim.describe_pod(outputs=(OUT,)), claim.activities.append)
    assert claim.get("out") == expected
    assert ["denies access" in each.activity for each in claim.activities if each.is_blocked] == [True]
    assert claim.bucket.counts["received"] < 1.1 * len(LARGE)


@pytest.mark.parametrize("is_remote_only", [False, True])
@pytest.mark.parametrize("path", ["out", "latest"])
def test_links_to_other_files_of_the_job_and_to_inputs_are_followed(claim, monkeypatch, is_remote_only, path):
    monkeypatch.setattr(outputs, "is_local_run", lambda: True)  # An error is then raised, and not waited out.
    claim.put("data", {"vocab.txt": b"words"})
    run = {"inputs": (DATA,), "outputs": (replace(OUT, path=path),), "is_remote_only": is_remote_only}
    claim.prepare(**run)
    worker, variables = claim.describe_pod("a", "upload", **run)
    files = {"out/config.json": b"{}", "saves/9/model.bin": b"weights", "saves/8/model.bin": b"old"}
    links = {"latest": "out", "out/model.bin": "../saves/best/model.bin", "saves/best": "9", "out/cycle": "cycle/x"}
    links["out/vocab.txt"] = f"{variables[env.INPUTS_DIR]}/data/vocab.txt"
    if is_remote_only:
        claim.put("job/stored", files)
        stored = {
            n: StoredFile(key=f"stored/{n}", size=len(d), sha256=hashlib.sha256(d).hexdigest())
            for n, d in files.items()
        }
        stored |= {name: StoredFile(link=link) for name, link in links.items()}
        monkeypatch.setattr(outputs, "list_job_files", lambda store: stored)
    else:
        for name, data in files.items():
            (claim.folder / "claim/a" / name).parent.mkdir(parents=True, exist_ok=True)
            (claim.folder / "claim/a" / name).write_bytes(data)
        for name, link in links.items():
            (claim.folder / "claim/a" / name).symlink_to(link)
    outputs.upload_outputs(worker, variables, claim.activities.append)
    assert claim.get("out") == {"config.json": b"{}", "model.bin": b"weights", "vocab.txt": b"words"}


@pytest.mark.parametrize(
    ("existing", "overwrite", "message"),
    [
        ({"config.json": b"{}"}, False, None),
        ({"config.json": b"[]"}, False, "already has other files, such as config.json"),
        ({"old.bin": b"1"}, False, "already has other files, such as old.bin"),
        ({"config.json": b"[]", "old.bin": b"1"}, True, None),
        ({"model.safetensors": b"1"}, True, "does not replace, such as model.safetensors"),
        ({"adapter_model.safetensors": b"1", "model.bin": b"1"}, True, "such as adapter_model.safetensors"),
        ({"model-00001-of-00002.safetensors": b"1"}, True, "weights that this output does not replace"),
        ({"model.bin": b"1", "v1/model.safetensors": b"1"}, True, None),
        ({upload.LOCK: b"team/b"}, True, "job team/b is uploading"),
    ],
)
def test_upload_replaces_nothing_unasked(claim, existing, overwrite, message):
    (folder := claim.folder / "out").mkdir()
    files = {"config.json": b"{}", "model.bin": b"weights"}
    for name, data in files.items():
        (folder / name).write_bytes(data)
    claim.put("out", existing)
    artifact = Artifact(name="model", uri=OUT.uri, path="out", overwrite=overwrite)
    with pytest.raises(TransferError, match=message) if message else nullcontext():
        upload.upload(artifact, folder, "team/a", print, {})
    assert claim.get("out") == (existing if message else existing | files)


def test_stored_adapter_names_the_commit_of_its_base_model(claim, monkeypatch):
    monkeypatch.setattr(outputs, "is_local_run", lambda: True)
    commit = claim.hub.commit("team/model", {"config.json": b"{}"})
    run = {"inputs": (HUB,), "outputs": (OUT,)}
    claim.prepare(**run)
    claim.hub.commit("team/model", {"config.json": b"[]"})
    worker, variables = claim.describe_pod("a", "upload", **run)
    config = {"base_model_name_or_path": f"{variables[env.INPUTS_DIR]}/base/", "revision": None, "r": 8}
    others = {"a": b'{"base_model_name_or_path": "team/other"}', "b": b'{"base_model_name_or_path": null}', "c": b"?"}
    files = {f"{name}/adapter_config.json": data for name, data in others.items()}
    for name, data in (files | {"adapter_config.json": json.dumps(config).encode()}).items():
        (path := claim.folder / "claim/a/out" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    for _ in range(2):  # A later pod must recognize the stored file as its own.
        outputs.upload_outputs(worker, variables, claim.activities.append)
    stored = claim.get("out")
    named = json.loads(stored.pop("adapter_config.json"))
    assert (named, stored) == ({"base_model_name_or_path": "team/model", "revision": commit, "r": 8}, files)


def test_upload_is_verified(claim):
    class Damaging(dict):
        def __setitem__(self, key, value):
            super().__setitem__(key, value if key.endswith(upload.LOCK) else value.upper())

    claim.bucket.objects = Damaging()
    (claim.folder / "out").mkdir()
    (claim.folder / "out/model.bin").write_text("weights")
    with pytest.raises(TransferError, match=r"model\.bin has other contents in the bucket"):
        upload.upload(OUT, claim.folder / "out", "team/a", print, {})
    assert claim.get("out") == {}
