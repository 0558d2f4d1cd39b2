"""Tests which part of its claim a worker pod mounts."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import pytest

from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from support.raw_objects import make_parsed_job


def build_spec(**volume: Any) -> dict[str, Any]:
    return build_pod(make_parsed_job(checkpoint={"volume": volume}), 0, 1, AgentEndpoint(url="ws://operator"))["spec"]


def list_mounts(container: dict[str, Any]) -> list[dict[str, Any]]:
    return [mount for mount in container["volumeMounts"] if mount["mountPath"].startswith("/checkpoints")]


def test_job_mounts_only_its_folder_of_an_existing_claim() -> None:
    assert list_mounts(build_spec(claimName="team")["containers"][0]) == [
        {"name": "disttrain-folders", "mountPath": "/checkpoints", "readOnly": True},
        {"name": "checkpoints", "mountPath": "/checkpoints/mnist", "subPath": "mnist"},
    ]


@pytest.mark.parametrize("volume", [{"size": "1Gi"}, {"claimName": "team", "wholeClaim": True}])
def test_own_or_requested_claim_is_mounted_whole(volume: dict[str, Any]) -> None:
    assert list_mounts(build_spec(**volume)["containers"][0]) == [{"name": "checkpoints", "mountPath": "/checkpoints"}]


def test_init_container_creates_the_folder_and_copies_the_bundle(tmp_path: Path) -> None:
    container = build_spec(claimName="team")["initContainers"][0]
    command = [f"{tmp_path}{word}" if word.startswith("/") else word for word in container["command"]]
    for source in [word for word in command if "/opt/bundle/" in word]:
        Path(source).mkdir(parents=True)
    (tmp_path / "disttrain").mkdir()
    subprocess.run(command, check=True)
    assert (tmp_path / "checkpoints/mnist").is_dir() and (tmp_path / "disttrain/bin").is_dir()
    assert list_mounts(container) == [{"name": "checkpoints", "mountPath": "/checkpoints"}]


def build_init_containers(volume: dict[str, Any], *containers: dict[str, Any]) -> dict[str, Any]:
    volumes = [{"name": "own", "persistentVolumeClaim": {"claimName": "team"}}]
    template = {"spec": {"initContainers": list(containers), "volumes": volumes}}
    job = make_parsed_job(checkpoint={"volume": volume}, template=template)
    spec = build_pod(job, 2, 1, AgentEndpoint(url="ws://operator"))["spec"]
    return {container["name"]: container for container in (*spec["initContainers"], *spec["containers"])}


@pytest.mark.parametrize("volume", [{"size": "1Gi"}, {"claimName": "team"}])
def test_users_init_container_gets_the_directory_and_the_size(volume: dict[str, Any]) -> None:
    own = {"name": "OUT", "value": "$(DISTTRAIN_JOB_DIR)/data"}
    found = build_init_containers(volume, {"name": "fetch", "image": "f", "env": [own]})
    assert list(found) == ["install-disttrain", "fetch", "trainer"]
    assert "/checkpoints/mnist" in found["install-disttrain"]["command"], "the directory exists when fetch starts"
    assert list_mounts(found["fetch"]) == list_mounts(found["trainer"])
    assert [(variable["name"], variable["value"]) for variable in found["fetch"]["env"]] == [
        ("DISTTRAIN_JOB", "mnist"), ("DISTTRAIN_WORKER_INDEX", "2"), ("DISTTRAIN_WORKERS", "3"),
        ("DISTTRAIN_JOB_DIR", "/checkpoints/mnist"), ("OUT", own["value"]),
    ]  # fmt: skip


@pytest.mark.parametrize(("name", "path"), [("checkpoints", "/all"), ("own", "/all"), ("scratch", "/checkpoints")])
def test_init_container_with_its_own_mount_keeps_it_and_its_place(name: str, path: str) -> None:
    mounts = [{"name": name, "mountPath": path}]
    found = build_init_containers({"claimName": "team"}, {"name": "chown", "image": "c", "volumeMounts": mounts})
    assert list(found)[:2] == ["chown", "install-disttrain"] and found["chown"]["volumeMounts"] == mounts
