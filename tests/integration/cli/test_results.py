"""Tests `ls`, `cp`, `checkpoints` and the logs on the volume, with the real program of the short-lived pod."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from disttrain.sdk.permissions import REQUIRED
from disttrain_runtime.agent.reporting.output import add_timestamps
from support.api_objects import condition, job
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi
from support.fakes.volume_pods import VolumePods
from support.job_files import read_files, write_checkpoint, write_files

CREATED_NS = int(datetime(2030, 1, 1, tzinfo=UTC).timestamp()) * 10**9


@pytest.fixture
def pods(api: FakeApi, tmp_path: Path) -> Iterator[VolumePods]:
    kubelet = VolumePods(api, tmp_path / "claims")
    yield kubelet
    assert not kubelet.list_remaining()


@pytest.fixture
def job_dir(pods: VolumePods) -> Path:
    """The folder of job mnist on the shared claim `team`."""
    pods.api.put(JOBS, job(checkpoint={"volume": {"claimName": "team"}}))
    directory = pods.add_claim("team") / "mnist"
    write_files(directory, {"work/out/model/config.json": b"{}", "work/train.py": b"pass", "metrics.jsonl": b""})
    return directory


def stamp(second: int, *lines: str) -> bytes:
    return add_timestamps([line.encode() for line in lines], CREATED_NS + second * 10**9)


def test_cp_uploads_a_local_path(cli: Cli, job_dir: Path, tmp_path: Path) -> None:
    write_files(tmp_path / "data", {"a.txt": b"12"})
    done = cli("cp", str(tmp_path / "data"), "mnist:/")
    assert done.code == 0 and "/checkpoints/mnist/data in the pods" in done.out
    assert read_files(job_dir / "data") == {"a.txt": b"12"}
    assert "2 B was already there" in cli("cp", str(tmp_path / "data"), "mnist:/data").out
    assert "must be JOB:PATH" in cli("cp", "a", "b").err


def test_ls_and_cp_take_the_paths_of_the_script(cli: Cli, api: FakeApi, job_dir: Path, tmp_path: Path) -> None:
    assert [line.split()[-1] for line in cli("ls", "mnist").out.splitlines()] == [
        "PATH", "out/", "train.py", "/metrics.jsonl",
    ]  # fmt: skip
    assert cli("ls", "mnist:out", "-R", "-o", "name").out == "out/model\nout/model/config.json\n"
    assert json.loads(cli("ls", "mnist:train.py", "-o", "json").out)[0]["size"] == 4
    done = cli("cp", "mnist:out/model", str(tmp_path / "model"))
    assert done.code == 0 and "(1 file, 2 B); digests verified" in done.out
    assert read_files(tmp_path / "model") == {"config.json": b"{}"}
    assert cli("cp", "mnist:.", f"{tmp_path}/").code == 0
    assert read_files(tmp_path / "mnist") == read_files(job_dir / "work")
    missing = cli("cp", "mnist:model.pt", str(tmp_path / "model.pt"))
    assert missing.code == 2 and "has no model.pt on claim team" in missing.err and "spec.workingDir" in missing.err
    assert cli("cp", "model.pt", "mnist:").code == cli("ls", "../x").code == 2

    verbs = {"POST": "create", "DELETE": "delete"}
    used = set()
    for method, path, _ in api.requests:
        kind, *rest = path.partition("/namespaces/")[2].split("/")[1:]
        used.add((verbs.get(method, "get" if rest else "list"), "/".join([kind, *rest[1:]])))
    assert used - {("get", "configmaps")} <= {(permission.verb, permission.resource) for permission in REQUIRED["cp"]}


def test_paths_follow_working_directory_and_other_claims(cli: Cli, pods: VolumePods, job_dir: Path) -> None:
    volumes = [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]
    mounts = [{"name": "v", "mountPath": "/data", "subPath": "a"}]
    checkpoint = {"volume": {"claimName": "team"}}
    pods.api.put(
        JOBS,
        job(checkpoint=checkpoint, workingDir="$(DISTTRAIN_JOB_DIR)/work/out", volumes=volumes, volumeMounts=mounts),
    )
    write_files(pods.add_claim("data"), {"a/result.pt": b""})
    assert cli("ls", "mnist:model", "-o", "name").out == "model/config.json\n"
    assert cli("ls", "mnist:/data", "-o", "name").out == "/data/result.pt\n"


def test_deleted_job_is_found_on_its_own_or_a_shared_claim(cli: Cli, pods: VolumePods, job_dir: Path) -> None:
    pods.api.remove(JOBS, "mnist")
    other = pods.add_claim("datasets")
    assert cli("ls", "mnist:out", "-o", "name").out == "out/model\n"
    typo = cli("ls", "minst")
    assert typo.code == 2 and '"minst" not found' in typo.err and "claims: datasets, team" in typo.err
    write_files(other, {"mnist/work/out/other": b""})
    assert "choose one with --claim" in cli("ls", "mnist:out").err
    assert cli("ls", "mnist:out", "--claim", "datasets", "-o", "name").out == "out/other\n"
    write_files(pods.add_claim("mnist-checkpoints"), {"mnist/work/out/own": b""})
    assert cli("ls", "mnist:out", "-o", "name").out == "out/own\n"


def test_reader_does_not_bind_a_claim(cli: Cli, pods: VolumePods, job_dir: Path) -> None:
    pods.api.put("persistentvolumeclaims", {"metadata": {"name": "team"}, "spec": {"accessModes": ["ReadWriteOnce"]}})
    assert "has no volume yet" in cli("ls", "mnist").err and not pods.created


def test_checkpoints_of_all_kinds(cli: Cli, job_dir: Path) -> None:
    write_checkpoint(job_dir, 5, {"model.safetensors": b"ours"})
    write_checkpoint(job_dir, 10, {"model.safetensors": b"trainer", ".hidden": b""}, "Trainer")
    flipped = write_checkpoint(job_dir, 20, {"last.ckpt": b"lightning"}, "Lightning")
    truncated = write_checkpoint(job_dir, 30, {"last.ckpt": b"lightning"}, "Lightning")
    write_files(job_dir, {"checkpoints/.writing-00000040-ab/model.safetensors": b""})
    write_files(job_dir / "work", {"out/checkpoint-10/trainer_state.json": b"{}", "out/checkpoint-10/m.bin": b"123"})
    (job_dir / "work/epoch=1-step=20.ckpt").write_bytes(b"x")
    (flipped / "last.ckpt").write_bytes(b"lightninG")
    (truncated / "last.ckpt").write_bytes(b"light")

    listed = cli("checkpoints", "mnist", "-o", "json")
    assert [(c["step"], c["format"], c["integrity"]) for c in json.loads(listed.out)] == [
        (5, "disttrain", "Committed"), (10, "Trainer", "Committed"), (20, "Lightning", "Committed"),
        (30, "Lightning", "Damaged"), (10, "Trainer", "NoManifest"), (20, "Lightning", "NoManifest"),
    ]  # fmt: skip
    assert listed.code == 0 and "last.ckpt has 5 bytes instead of 9" in listed.err
    verified = cli("checkpoints", "mnist", "--verify")
    assert verified.code == 1 and verified.out.count("Verified") == verified.out.count("Damaged") == 2
    assert "  out/checkpoint-10\n" in verified.out


def test_logs_come_from_the_volume_once_the_pods_are_gone(cli: Cli, api: FakeApi, job_dir: Path) -> None:
    logs = {
        "start-0001/rank-0.log.1": stamp(-60, "an earlier job") + stamp(1, "rotated"),
        "start-0001/rank-0.log": stamp(3, "step 1", "step 2"),
        "start-0001/rank-1.log": stamp(4, "ValueError: bad"),
        "start-0002/rank-1.log": stamp(6, "replaced") + stamp(7, "unfinished")[:-1],
        "agents/agent-1.log": stamp(5, "[agent] incarnation 2"),
    }
    write_files(job_dir / "logs", logs)
    assert cli("logs", "mnist").out == "", "a job that has not started needs no pod"
    api.status("mnist", conditions=[condition("Succeeded", "True")])
    expected = [
        "[rank 0] rotated", "[rank 0] step 1", "[rank 0] step 2", "[rank 1] ValueError: bad",
        "[mnist-1] [agent] incarnation 2", "[rank 1] replaced", "[rank 1] unfinished",
    ]  # fmt: skip
    assert cli("logs", "mnist").out.splitlines() == cli("logs", "mnist", "-f").out.splitlines() == expected
    assert cli("logs", "mnist", "--all").out.splitlines() == ["[rank 0] an earlier job", *expected]
    api.remove(JOBS, "mnist")
    assert cli("logs", "mnist", "--tail", "1", "--rank", "0,1").out == "[rank 0] step 2\n[rank 1] unfinished\n"
    assert "ValueError: bad" in cli("logs", "mnist", "--errors").out
