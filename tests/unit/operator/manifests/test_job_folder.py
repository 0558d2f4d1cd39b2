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
