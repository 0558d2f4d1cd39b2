"""Tests the parsing of the operator's environment variables."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from unittest import mock

import pytest

from disttrain_operator.settings import Settings, SettingsError, read_settings

REQUIRED = {"DISTTRAIN_OPERATOR_NAMESPACE": "disttrain", "DISTTRAIN_STREAM_URL": "ws://localhost:1"}


def read(**more: str) -> Settings:
    with mock.patch.dict(os.environ, REQUIRED | {f"DISTTRAIN_{k}": v for k, v in more.items()}, clear=True):
        return read_settings()


def test_defaults() -> None:
    settings = read()
    assert (settings.operator_namespace, settings.operator_pod, settings.lease_name, settings.tls_dir) == (
        "disttrain",
        f"{socket.gethostname()}-{os.getpid()}",
        "disttrain-operator",
        None,
    )
    assert (settings.stream_port, settings.health_port, settings.log_level, settings.log_format) == (
        8443,
        8080,
        "info",
        "json",
    )


def test_all_settings() -> None:
    settings = read(
        OPERATOR_POD="operator-0",
        STREAM_URL="wss://operator:8443",
        STREAM_PORT="9443",
        HEALTH_PORT="9080",
        TLS_DIR="/tls",
        WATCH_NAMESPACES="a, b,a,",
        TRUSTED_NODES="n1, *",
        LEASE_NAME="lease",
        LOG_LEVEL="DEBUG",
        LOG_FORMAT="text",
    )
    assert settings.watch_namespaces == ("a", "b") and settings.trusted_nodes == {"n1", "*"}
    assert (settings.tls_dir, settings.operator_pod, settings.lease_name) == (Path("/tls"), "operator-0", "lease")
    assert (settings.stream_port, settings.health_port, settings.log_level, settings.log_format) == (
        9443,
        9080,
        "debug",
        "text",
    )


def test_structured_values() -> None:
    settings = read(MAX_CLAIM_SIZE="2Gi", JOB_INGRESS='[{"ports": []}]', POD_PERMISSIONS='{"a": {}}', GANG_TIMEOUT="5")
    assert (settings.max_claim_size, settings.gang.timeout.total_seconds()) == (2 << 30, 5)
    assert (settings.job_ingress, settings.pod_permissions) == (({"ports": []},), {"a": {}})
    assert (read().job_ingress, read(JOB_INGRESS="null").job_ingress) == ((), None)
    assert read(RUNTIME_IMAGE="image:1", RUNTIME_PULL_SECRETS="a,b").image.pull_secrets == ("a", "b")


def test_job_metrics_can_be_turned_off() -> None:
    assert (read().metrics_max_jobs, read(METRICS_MAX_JOBS="0").metrics_max_jobs) == (500, 0)


def test_empty_variable_is_unset() -> None:
    assert read(OPERATOR_POD="", WATCH_NAMESPACES="", STREAM_PORT="").watch_namespaces == ()


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("STREAM_URL", "http://x"),
        ("STREAM_PORT", "https"),
        ("HEALTH_PORT", "70000"),
        ("LOG_LEVEL", "loud"),
        ("LOG_FORMAT", "xml"),
        ("METRICS_MAX_JOBS", "-1"),
        ("MAX_CLAIM_SIZE", "lots"),
        ("JOB_INGRESS", "{}"),
        ("POD_PERMISSIONS", "team"),
        ("GANG_SCHEDULER", "yunikorn"),
    ],
)
def test_invalid_value_is_reported(name: str, value: str) -> None:
    with pytest.raises(SettingsError, match=f"DISTTRAIN_{name}.*{value}"):
        read(**{name: value})


@pytest.mark.parametrize("name", REQUIRED)
def test_missing_variable_is_reported(name: str) -> None:
    with pytest.raises(SettingsError, match=name):
        read(**{name.removeprefix("DISTTRAIN_"): ""})


def test_tls_requires_certificate_directory() -> None:
    with pytest.raises(SettingsError, match="DISTTRAIN_TLS_DIR"):
        read(STREAM_URL="wss://operator:8443")
