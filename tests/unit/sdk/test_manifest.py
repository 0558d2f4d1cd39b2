"""Tests for reading, preparing and validating job files."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
import yaml

from disttrain.sdk import BadInput
from disttrain.sdk.check import check
from disttrain.sdk.manifest import prepare, read
from support.api_objects import job


def test_read_from_file_and_stdin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "job.yaml"
    path.write_text("---\n" + yaml.safe_dump(job()) + "---\n")
    assert read(str(path)) == job()
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(yaml.safe_dump(job()).encode())))
    assert read("-") == job()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a: [1", "is not valid YAML: line 2, column 1"),
        ("", "contains no DistTrainJob: it is empty"),
        ("kind: Deployment", "contains no DistTrainJob, only: Deployment"),
        ("hello", "contains no DistTrainJob, only: str"),
        ("kind: DistTrainJob\n---\nkind: DistTrainJob", "contains 2 jobs"),
        ("kind: DistTrainJob\n---\nkind: ConfigMap", "contains other objects besides the job: ConfigMap, DistTrainJob"),
    ],
)
def test_invalid_file_errors(tmp_path: Path, text: str, expected: str) -> None:
    path = tmp_path / "job.yaml"
    path.write_text(text)
    with pytest.raises(BadInput) as refused:
        read(str(path))
    assert expected in str(refused.value)
    assert str(path) in str(refused.value)


def test_missing_or_binary_file(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="cannot read .*absent: No such file"):
        read(str(tmp_path / "absent"))
    with pytest.raises(BadInput, match="cannot read .*: Is a directory"):
        read(str(tmp_path))
    (tmp_path / "binary").write_bytes(b"\xff\xfe\x00")
    with pytest.raises(BadInput, match="is not"):
        read(str(tmp_path / "binary"))


def test_prepare_removes_server_metadata() -> None:
    exported = job() | {"status": {"state": "Running"}}
    exported["metadata"] = exported["metadata"] | {
        "uid": "1",
        "resourceVersion": "7",
        "generation": 2,
        "managedFields": [],
        "labels": {"a": "b"},
    }
    assert prepare(exported, "ml")["metadata"] == {"namespace": "ml", **job()["metadata"], "labels": {"a": "b"}}


def test_null_field_equals_absent_field() -> None:
    plain = job()
    for field in ("env", "elastic", "checkpoint", "strategy", "evaluation", "workers", "recovery"):
        assert check(plain | {"spec": plain["spec"] | {field: None}}) == check(
            plain | {"spec": {k: v for k, v in plain["spec"].items() if k != field}}
        )


@pytest.mark.parametrize(
    ("metadata", "field"),
    [
        ({"labels": {"a": True}}, "metadata.labels.a"),
        ({"labels": {"owner": "my team"}}, "metadata.labels.owner"),
        ({"lables": {}}, "metadata.lables"),
    ],
)
def test_metadata_is_validated(metadata: dict[str, object], field: str) -> None:
    (error,) = check(job() | {"metadata": job()["metadata"] | metadata})
    assert error.field == field
