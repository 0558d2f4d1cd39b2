"""The operator's settings, read once at startup from the environment variables that the Helm chart sets."""

from __future__ import annotations

import os
import socket
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, Json, NonNegativeInt, ValidationError, model_validator
from pydantic_settings import BaseSettings, SettingsConfigDict

from disttrain_operator.core.model import GangPolicy, GangScheduler
from disttrain_operator.manifests import quantity
from disttrain_operator.manifests.pod import RuntimeImage

PREFIX = "DISTTRAIN_"
DEFAULT_METRICS_MAX_JOBS = 500


class SettingsError(Exception):
    """An environment variable is missing or invalid."""


def _split_names(text: str) -> tuple[str, ...]:
    """Split a comma-separated list and drop duplicates."""
    return tuple(dict.fromkeys(filter(None, map(str.strip, text.split(",")))))


def _parse_size(text: str) -> int:
    size = quantity.parse(text)
    if size is None:
        raise ValueError("it should be a size such as 100Gi")
    return int(size)


_Names = Annotated[tuple[str, ...], BeforeValidator(_split_names)]
_Port = Annotated[int, Field(ge=0, le=65535)]


class Settings(BaseSettings):
    """The settings. The environment variable of each one is its name in capitals, after `DISTTRAIN_`."""

    model_config = SettingsConfigDict(
        env_prefix=PREFIX, env_ignore_empty=True, enable_decoding=False, validate_default=False, frozen=True
    )

    operator_namespace: str
    """The namespace of the operator and its Lease."""
    operator_pod: str = Field(default_factory=lambda: f"{socket.gethostname()}-{os.getpid()}")
    """The name of this pod, used as the Lease holder and as the reporting instance of events."""
    stream_url: str = Field(pattern="^wss?://")
    """The URL to which agents connect: wss://service.namespace.svc:port, or ws:// in tests."""
    runtime_image: str = RuntimeImage().name
    runtime_pull_policy: str = RuntimeImage().pull_policy
    runtime_pull_secrets: _Names = ()
    stream_port: _Port = 8443
    health_port: _Port = 8080
    tls_dir: Path | None = None
    """The directory with tls.crt, tls.key and ca.crt, or None for ws://."""
    watch_namespaces: _Names = ()
    """The namespaces to watch. Empty means all."""
    lease_name: str = "disttrain-operator"
    trusted_nodes: Annotated[frozenset[str], BeforeValidator(_split_names)] = frozenset()
    """Nodes that are never avoided, whatever has failed on them. "*" means all."""
    unhealthy_conditions: _Names = ()
    """The node conditions that workers move away from, each as `Type`, which means True, or as `Type=Status`."""
    unhealthy_taints: _Names = ()
    """The same for taints, each as `key` or `key=value`."""
    max_hold: NonNegativeInt = 3600
    """The limit on `spec.recovery.holdSeconds`."""
    max_claim_size: Annotated[NonNegativeInt, BeforeValidator(_parse_size)] = 0
    """The bytes up to which the claims that were created for jobs are expanded."""
    job_ingress: Json[tuple[dict[str, Any], ...] | None] = ()
    """The ingress rules that each job's NetworkPolicy has besides that for its own pods. None creates no policies."""
    pod_permissions: Json[dict[str, dict[str, Any]]] = Field(default_factory=dict)
    """The settings that worker pods may use beyond the `restricted` Pod Security Standard, by namespace."""
    assigned_user_ids: bool = False
    """Whether the cluster assigns the user and group IDs of pods, as OpenShift does."""
    metrics_max_jobs: NonNegativeInt = DEFAULT_METRICS_MAX_JOBS
    """The maximum number of jobs that have their own Prometheus series."""
    gang_scheduler: GangScheduler = GangScheduler.KUBERNETES
    gang_scheduler_name: str = ""
    gang_node_topology: str = ""
    gang_timeout: NonNegativeInt = 60
    gang_recovery_timeout: NonNegativeInt = 300
    disruption_budgets: bool = True
    """Whether running jobs get a PodDisruptionBudget."""
    log_level: Annotated[Literal["debug", "info", "warning", "error"], BeforeValidator(str.lower)] = "info"
    log_format: Annotated[Literal["json", "text"], BeforeValidator(str.lower)] = "json"

    @property
    def image(self) -> RuntimeImage:
        """The image from which worker pods copy the runtime."""
        return RuntimeImage(
            name=self.runtime_image, pull_policy=self.runtime_pull_policy, pull_secrets=self.runtime_pull_secrets
        )

    @property
    def gang(self) -> GangPolicy:
        """How jobs get all their pods or none."""
        return GangPolicy(
            scheduler=self.gang_scheduler,
            scheduler_name=self.gang_scheduler_name,
            node_topology=self.gang_node_topology,
            timeout=timedelta(seconds=self.gang_timeout),
            recovery_timeout=timedelta(seconds=self.gang_recovery_timeout),
        )

    @model_validator(mode="after")
    def _check_tls(self) -> Self:
        if self.stream_url.startswith("wss://") != (self.tls_dir is not None):
            raise SettingsError(f"{PREFIX}TLS_DIR must be set if and only if {PREFIX}STREAM_URL starts with wss://")
        return self


def read_settings() -> Settings:
    """Read the settings from the environment.

    Raises:
        SettingsError: A variable is missing or invalid. The message names it.
    """
    try:
        return Settings()  # type: ignore[call-arg]
    except ValidationError as invalid:
        error = invalid.errors()[0]
        name = PREFIX + str(error["loc"][0]).upper()
        if error["type"] == "missing":
            raise SettingsError(f"{name} is not set") from None
        raise SettingsError(f"{name}: {os.environ.get(name)!r} is invalid: {error['msg']}") from None
