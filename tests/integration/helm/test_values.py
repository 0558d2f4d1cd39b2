"""The chart's values and schema agree with each other."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import jsonschema
import pytest
import yaml

from support.helm import CHART

SCHEMA = json.loads((CHART / "values.schema.json").read_text())
VALUES = yaml.safe_load((CHART / "values.yaml").read_text())
OPEN_MAPS = ("affinity", "global")
"""Maps that the chart passes on without validating their keys."""


def leaves(values: dict[str, Any], path: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in values.items():
        full = f"{path}.{key}".lstrip(".")
        if isinstance(value, dict) and value and full != "resources":
            yield from leaves(value, full)
        else:
            yield full, value


def objects_of(schema: dict[str, Any], path: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    if schema.get("type") == "object":
        yield path, schema
    for name, child in schema.get("properties", {}).items():
        yield from objects_of(child, f"{path}.{name}".lstrip("."))


def test_defaults_match_valid_schema() -> None:
    jsonschema.Draft202012Validator.check_schema(SCHEMA)
    jsonschema.validate(VALUES, SCHEMA)


def test_schema_and_defaults_list_same_values() -> None:
    in_schema = {
        f"{path}.{name}".lstrip(".") for path, schema in objects_of(SCHEMA) for name in schema.get("properties", {})
    }
    shown = {path for path, _ in leaves(VALUES)}
    shown |= {".".join(path.split(".")[:n]) for path in shown for n in range(1, path.count(".") + 1)}
    assert in_schema - {"global", "resources.requests", "resources.limits"} == shown


def test_schema_is_strict_and_described() -> None:
    for path, schema in objects_of(SCHEMA):
        assert "additionalProperties" in schema or path in OPEN_MAPS, path
        for name, child in schema.get("properties", {}).items():
            assert child.get("description", "").endswith("."), f"{path}.{name}"


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("replicaCount=two", "'/replicaCount': got string, want integer"),
        ("replicaCount=-1", "'/replicaCount'"),
        ("image.tagg=dev", "additional properties 'tagg' not allowed"),
        ("nonsense=1", "additional properties 'nonsense' not allowed"),
        ("image.repository=UPPER:tag", "'/image/repository'"),
        ("image.digest=abc", "'/image/digest'"),
        ("log.level=loud", "value must be one of 'debug', 'info', 'warning', 'error'"),
        ("watchNamespaces=team-a", "'/watchNamespaces': got string, want array"),
        ("watchNamespaces={Team A}", "'/watchNamespaces/0'"),
        ("trustedNodes={Node 1}", "'/trustedNodes/0'"),
        ("crds.keep=maybe", "'/crds/keep': got string, want boolean"),
        ("stream.port=99999", "'/stream/port'"),
        ("runAsUser=0", "'/runAsUser'"),
        ("metrics.podMonitor.interval=often", "'/metrics/podMonitor/interval'"),
        ("resources.limit.memory=1Gi", "additional properties 'limit' not allowed"),
        ("extraEnv[0].name=DISTTRAIN_STREAM_URL", "extraEnv: DISTTRAIN_STREAM_URL is reserved for the chart"),
        (r"commonLabels.app\.kubernetes\.io/name=x", "commonLabels: app.kubernetes.io/name is set by the chart"),
        (r"podLabels.app\.kubernetes\.io/component=x", "podLabels: app.kubernetes.io/component is set by the chart"),
    ],
)
def test_invalid_value_is_rejected(
    run_helm: Callable[..., subprocess.CompletedProcess[str]], value: str, message: str
) -> None:
    process = run_helm("template", "x", str(CHART), "--set", value)
    assert process.returncode != 0
    assert message in process.stderr


def test_duplicate_label_is_rejected(run_helm: Callable[..., subprocess.CompletedProcess[str]]) -> None:
    process = run_helm("template", "x", str(CHART), "--set", "commonLabels.team=a,podLabels.team=b")
    assert "podLabels: team is already in commonLabels" in process.stderr
