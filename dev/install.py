"""Installs the operator into the selected cluster with the same Helm chart that users get (`make install`)."""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any

from dev.access import REPOSITORY, environment, image, run
from dev.cluster.images import build, inputs
from dev.cluster.progress import step

NAMESPACE = "disttrain-system"
RELEASE = "disttrain"
ANNOTATION = "disttrain.dev/image"
"""A pod annotation with the image's digest. It also marks a release as installed by this module."""


def install() -> None:
    """Install or upgrade the release and wait for it. A changed image changes the annotation and so the pods."""
    digest = inputs.digest(REPOSITORY, "operator", build.arguments(os.environ))
    env = environment()
    check_release_is_managed(_read_values(env))
    _remove_pending_release(env)
    name = ANNOTATION.replace(".", "\\.")
    repository, _, tag = image("operator", env).rpartition(":")
    with step("operator: helm upgrade --install"):
        run(
            [
                "helm", "upgrade", "--install", RELEASE, "helm/disttrain",
                "--namespace", NAMESPACE, "--create-namespace",
                "--set", f"image.repository={repository},image.tag={tag}",
                "--set-string", f"podAnnotations.{name}={digest[:16]}",
                "--wait", "--timeout", "120s",
            ],
            env,
            quiet=True,
        )  # fmt: skip


def check_release_is_managed(values: Any) -> None:
    """Raise SystemExit if the existing release was installed by someone else.

    An upgrade would drop its values, and the tests would kill its pods.

    Args:
        values: The release's Helm values, or None if there is no release.
    """
    if values is not None and ANNOTATION not in (values.get("podAnnotations") or {}):
        raise SystemExit(
            f"this cluster has a release {RELEASE!r} in namespace {NAMESPACE!r} that was not installed by "
            "`make demo` or `make test` and may be in use: point KUBECONFIG at a test cluster, or remove the release "
            f"(helm uninstall {RELEASE} -n {NAMESPACE})"
        )


def _remove_pending_release(env: dict[str, str]) -> None:
    """Uninstall a release that a killed helm left pending, which blocks upgrades. Jobs and the CRD remain."""
    command = ["helm", "status", RELEASE, "--namespace", NAMESPACE, "--output", "json"]
    process = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    if process.returncode == 0 and json.loads(process.stdout)["info"]["status"].startswith("pending-"):
        run(["helm", "uninstall", RELEASE, "--namespace", NAMESPACE, "--wait"], env, quiet=True)


def _read_values(env: dict[str, str]) -> Any:
    command = ["helm", "get", "values", RELEASE, "--namespace", NAMESPACE, "--output", "json"]
    process = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    return json.loads(process.stdout) or {} if process.returncode == 0 else None


if __name__ == "__main__":
    install()
