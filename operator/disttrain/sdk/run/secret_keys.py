"""Finds the keys of a Secret, so that `--secret NAME` can refer to each of them. It never keeps a value.

The chart's roles do not allow reading Secrets. For such users, a short-lived pod mounts the Secret and prints the names
of its files, so that the values do not leave the cluster.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import Any

from disttrain.sdk import errors, paths
from disttrain.sdk.helper_pods import Raw, create_helper_pod
from disttrain.sdk.installation import Installation
from disttrain.sdk.transport import Request, Transport
from disttrain.sdk.volume.manifest import COMPONENT, build_user
from disttrain_contract import labels
from disttrain_operator.manifests.security import build_container_security_context
from disttrain_operator.manifests.template import build_user_pod_spec

POD_SECONDS = 120
_MOUNT = "/secret"
_PROGRAM = "import os, sys; print(*sorted(name for name in os.listdir(sys.argv[1]) if not name.startswith('..')))"


def list_secret_keys(
    transport: Transport, namespace: str, name: str, installation: Installation | None, spec: Raw
) -> list[str]:
    """Return the keys of a Secret.

    Args:
        transport: The connection.
        namespace: The Secret's namespace.
        name: Its name.
        installation: The release whose image the pod uses, or None if no pod may be created.
        spec: The spec of the job.

    Raises:
        BadInput: The Secret does not exist or is empty, or its keys cannot be found.
    """
    try:
        secret = transport.send(Request(method="GET", path=paths.core(namespace, "secrets", name))).body
        keys: list[str] | None = sorted(secret.get("data") or ())
    except errors.NotFound:
        keys = []
    except errors.NotAllowed:
        keys = (
            None if installation is None else _run_pod(transport, namespace, build_pod(name, installation, spec), spec)
        )
    if keys is None:
        raise errors.BadInput(
            f"you may not read Secret {name!r}, so its keys are unknown", hint=f"name them: --secret {name}:KEY,KEY"
        )
    if not keys:
        raise errors.BadInput(
            f"Secret {name!r} does not exist in namespace {namespace}, or is empty",
            hint=f"kubectl create secret generic {name} -n {namespace} --from-literal=KEY=VALUE",
        )
    return keys


def build_pod(secret: str, installation: Installation, job_spec: Raw) -> dict[str, Any]:
    """Return a pod that prints the keys of a Secret, and meets the `restricted` Pod Security Standard."""
    container = {
        "name": "keys",
        "image": installation.image,
        "imagePullPolicy": installation.pull_policy,
        "command": ["python3", "-I", "-S", "-c", _PROGRAM, _MOUNT],
        "resources": {"requests": {"cpu": "50m", "memory": "64Mi"}, "limits": {"cpu": "1", "memory": "64Mi"}},
        "volumeMounts": [{"name": "secret", "mountPath": _MOUNT, "readOnly": True}],
        "securityContext": build_container_security_context() | {"readOnlyRootFilesystem": True},
    }
    spec = {
        "restartPolicy": "Never",
        "activeDeadlineSeconds": POD_SECONDS,
        "automountServiceAccountToken": False,
        "imagePullSecrets": [{"name": name} for name in installation.pull_secrets],
        "securityContext": build_user(
            build_user_pod_spec(job_spec), writable=True, assigned_user_ids=installation.assigned_user_ids
        ),
        "containers": [container],
        "volumes": [{"name": "secret", "secret": {"secretName": secret, "optional": True}}],
    }
    # With this component, the next volume access deletes the pod if its client was killed.
    pod_labels = {labels.COMPONENT: COMPONENT, labels.MANAGED_BY: "disttrain", "sidecar.istio.io/inject": "false"}
    metadata = {"name": f"disttrain-keys-{os.urandom(4).hex()}", "labels": pod_labels}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def _run_pod(transport: Transport, namespace: str, pod: dict[str, Any], spec: Raw) -> list[str] | None:
    """Return the words that a pod prints, or None if it does not succeed."""
    name = pod["metadata"]["name"]
    deadline = time.monotonic() + POD_SECONDS
    path = paths.core(namespace, "pods", name)
    try:
        create_helper_pod(transport, namespace, pod, spec)
        while time.monotonic() < deadline:
            phase = (transport.send(Request(method="GET", path=path)).body.get("status") or {}).get("phase")
            if phase == "Failed":
                break
            if phase == "Succeeded":
                log = transport.stream(Request(method="GET", path=paths.log(namespace, name)))
                return b" ".join(log).decode(errors="replace").split()
            time.sleep(0.2)
    except errors.Refused:
        pass
    finally:
        with suppress(errors.DisttrainError):
            transport.send(Request(method="DELETE", path=path, body={"gracePeriodSeconds": 0}))
    return None
