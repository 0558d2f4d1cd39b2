"""Fixtures for a running job whose claim is a local directory."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.api_objects import job
from support.fakes.api import JOBS, FakeApi
from support.fakes.volume_pods import VolumePods


@pytest.fixture
def pods(api: FakeApi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[VolumePods]:
    """The fake kubelet. Every test also checks that no pod is left behind."""
    monkeypatch.setattr("disttrain.sdk.volume.access.RETRY_SECONDS", (0.0, 0.0))
    kubelet = VolumePods(api, tmp_path / "claims")
    yield kubelet
    assert not kubelet.list_remaining()


@pytest.fixture
def job_dir(pods: VolumePods) -> Path:
    pods.api.put(JOBS, job(checkpoint={"volume": {"size": "1Gi"}}, source={"archive": {"sha256": "0" * 64}}))
    directory = pods.add_claim("mnist-checkpoints") / "mnist"
    (directory / "work").mkdir(parents=True)
    return directory
