"""The operator's settings, read once at startup from the environment variables that the Helm chart sets."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

from disttrain_operator.core.model import GangPolicy, GangScheduler
from disttrain_operator.manifests import quantity
from disttrain_operator.manifests.pod import RuntimeImage

PREFIX = "DISTTRAIN_"
LEVELS = ("debug", "info", "warning", "error")
FORMATS = ("json", "text")
DEFAULT_METRICS_MAX_JOBS = 500


class SettingsError(Exception):
    """An environment variable is missing or invalid."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings. The environment variable of each one starts with `DISTTRAIN_`."""

    namespace: str
    """The namespace of the operator and its Lease."""
    pod: str
    """The name of this pod, used as the Lease holder and as the reporting instance of events."""
    stream_url: str
    """The URL to which agents connect: wss://service.namespace.svc:port, or ws:// in tests."""
    runtime_image: RuntimeImage = field(default_factory=RuntimeImage)
    stream_port: int = 8443
    health_port: int = 8080
    tls_dir: Path | None = None
    """The directory with tls.crt, tls.key and ca.crt, or None for ws://."""
    watch_namespaces: tuple[str, ...] = ()
    """The namespaces to watch. Empty means all."""
    lease_name: str = "disttrain-operator"
    trusted_nodes: frozenset[str] = frozenset()
    """Nodes that are never avoided, whatever has failed on them. "*" means all."""
    unhealthy_conditions: tuple[str, ...] = ()
    """The node conditions that workers move away from, each as `Type`, which means True, or as `Type=Status`."""
    unhealthy_taints: tuple[str, ...] = ()
    """The same for taints, each as `key` or `key=value`."""
    max_claim_bytes: int = 0
    """The size up to which the claims that were created for jobs are expanded."""
    job_ingress: tuple[dict[str, Any], ...] | None = ()
    """The ingress rules that each job's NetworkPolicy has besides that for its own pods. None creates no policies."""
    pod_permissions: Mapping[str, dict[str, Any]] = field(default_factory=dict)
    """The settings that worker pods may use beyond the `restricted` Pod Security Standard, by namespace."""
    assigned_user_ids: bool = False
    """Whether the cluster assigns the user and group IDs of pods, as OpenShift does."""
    metrics_max_jobs: int = DEFAULT_METRICS_MAX_JOBS
    """The maximum number of jobs that have their own Prometheus series."""
    gang: GangPolicy = field(default_factory=GangPolicy)
    disruption_budgets: bool = True
    """Whether running jobs get a PodDisruptionBudget."""
    log_level: str = "info"
    log_format: str = "json"

    @classmethod
    def from_env(cls, env: Mapping[str, str], *, pod: str) -> Settings:
        """Parse the settings. `pod` is the default for DISTTRAIN_OPERATOR_POD.

        Raises:
            SettingsError: A variable is missing or invalid. The message names it.
        """

        def read(name: str, default: str | None = None) -> str:
            value = env.get(PREFIX + name) or default
            if value is None:
                raise SettingsError(f"{PREFIX}{name} is not set")
            return value

        url = read("STREAM_URL")
        if not url.startswith(("ws://", "wss://")):
            raise SettingsError(f"{PREFIX}STREAM_URL: {url!r} is neither ws:// nor wss://")
        return cls(
            namespace=read("OPERATOR_NAMESPACE"),
            pod=read("OPERATOR_POD", pod),
            stream_url=url,
            runtime_image=RuntimeImage(
                name=read("RUNTIME_IMAGE", RuntimeImage().name),
                pull_policy=read("RUNTIME_PULL_POLICY", RuntimeImage().pull_policy),
                pull_secrets=_parse_names(env, "RUNTIME_PULL_SECRETS"),
            ),
            stream_port=_parse_port("STREAM_PORT", read("STREAM_PORT", "8443")),
            health_port=_parse_port("HEALTH_PORT", read("HEALTH_PORT", "8080")),
            tls_dir=Path(read("TLS_DIR")) if url.startswith("wss://") else None,
            watch_namespaces=_parse_names(env, "WATCH_NAMESPACES"),
            trusted_nodes=frozenset(_parse_names(env, "TRUSTED_NODES")),
            unhealthy_conditions=_parse_names(env, "UNHEALTHY_CONDITIONS"),
            unhealthy_taints=_parse_names(env, "UNHEALTHY_TAINTS"),
            max_claim_bytes=_parse_size("MAX_CLAIM_SIZE", read("MAX_CLAIM_SIZE", "0")),
            job_ingress=_parse_rules("JOB_INGRESS", read("JOB_INGRESS", "[]")),
            pod_permissions=_parse_permissions("POD_PERMISSIONS", read("POD_PERMISSIONS", "{}")),
            assigned_user_ids=_parse_choice("ASSIGNED_USER_IDS", read("ASSIGNED_USER_IDS", "false"), ("true", "false"))
            == "true",
            metrics_max_jobs=_parse_count("METRICS_MAX_JOBS", read("METRICS_MAX_JOBS", str(DEFAULT_METRICS_MAX_JOBS))),
            gang=GangPolicy(
                scheduler=GangScheduler(
                    _parse_choice("GANG_SCHEDULER", read("GANG_SCHEDULER", "kubernetes"), tuple(GangScheduler))
                ),
                scheduler_name=read("GANG_SCHEDULER_NAME", ""),
                node_topology=read("GANG_NODE_TOPOLOGY", ""),
                timeout=_parse_seconds("GANG_TIMEOUT", read("GANG_TIMEOUT", "60")),
                recovery_timeout=_parse_seconds("GANG_RECOVERY_TIMEOUT", read("GANG_RECOVERY_TIMEOUT", "300")),
            ),
            disruption_budgets=_parse_choice(
                "DISRUPTION_BUDGETS", read("DISRUPTION_BUDGETS", "true"), ("true", "false")
            )
            == "true",
            lease_name=read("LEASE_NAME", "disttrain-operator"),
            log_level=_parse_choice("LOG_LEVEL", read("LOG_LEVEL", "info").lower(), LEVELS),
            log_format=_parse_choice("LOG_FORMAT", read("LOG_FORMAT", "json").lower(), FORMATS),
        )


def _parse_names(env: Mapping[str, str], name: str) -> tuple[str, ...]:
    """Parse a comma-separated list and drop duplicates."""
    names = (n.strip() for n in env.get(PREFIX + name, "").split(","))
    return tuple(dict.fromkeys(n for n in names if n))


def _parse_rules(name: str, text: str) -> tuple[dict[str, Any], ...] | None:
    """Parse a JSON list of objects, or `null`."""
    with suppress(ValueError):
        rules = json.loads(text)
        if rules is None:
            return None
        if isinstance(rules, list) and all(isinstance(rule, dict) for rule in rules):
            return tuple(rules)
    raise SettingsError(f"{PREFIX}{name}: {text!r} is neither a JSON list of ingress rules nor null")


def _parse_permissions(name: str, text: str) -> dict[str, dict[str, Any]]:
    try:
        value = json.loads(text)
    except ValueError:
        value = None
    if not isinstance(value, dict) or not all(isinstance(entry, dict) for entry in value.values()):
        raise SettingsError(f"{PREFIX}{name}: {text!r} is not a JSON object with an object for each namespace")
    return value


def _parse_port(name: str, text: str) -> int:
    if not text.isdecimal() or not 0 <= int(text) <= 65535:
        raise SettingsError(f"{PREFIX}{name}: {text!r} is not a port")
    return int(text)


def _parse_count(name: str, text: str) -> int:
    if not text.isdecimal():
        raise SettingsError(f"{PREFIX}{name}: {text!r} is not a non-negative integer")
    return int(text)


def _parse_size(name: str, text: str) -> int:
    size = quantity.parse(text)
    if size is None or size < 0:
        raise SettingsError(f"{PREFIX}{name}: {text!r} is not a size such as 100Gi")
    return int(size)


def _parse_seconds(name: str, text: str) -> timedelta:
    return timedelta(seconds=_parse_count(name, text))


def _parse_choice(name: str, text: str, allowed: tuple[str, ...]) -> str:
    if text not in allowed:
        raise SettingsError(f"{PREFIX}{name}: {text!r} is not one of {', '.join(allowed)}")
    return text
