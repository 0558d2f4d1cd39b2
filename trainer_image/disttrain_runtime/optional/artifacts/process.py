"""Runs a transfer in a child process, so that each input and output can have credentials and libraries of its own."""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import asdict
from pathlib import Path

from disttrain_contract import env, paths
from disttrain_contract.artifacts import Artifact
from disttrain_runtime.agent.preparation.fetch import read_keys
from disttrain_runtime.agent.preparation.process import run_program
from disttrain_runtime.optional.artifacts import child
from disttrain_runtime.optional.artifacts.files import TransferError

MISSING_SECRET = "MissingSecret"
"""The reason of a `TransferError` that ends when the user creates the Secret."""
_PREFIXES = ("HF_", "AWS_", "GOOGLE_", "AZURE_")
_HUB_SETTINGS = {"HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_XET": "1"}
"""A job may keep its script offline. The bundle has no client for Xet."""


def run_transfer(
    action: str, artifact: Artifact, environment: Mapping[str, str], report: Callable[[str], None], **arguments: object
) -> str:
    """Make one attempt at an action of `child`, and return its result. Raises TransferError."""
    variables = {**environment, **_HUB_SETTINGS}
    credentials = _read_secret(artifact, environment)
    if "AWS_ACCESS_KEY_ID" in credentials:  # The job's token belongs to the job's key.
        variables.pop("AWS_SESSION_TOKEN", None)

    def is_logged(line: str) -> bool:
        if line.startswith(child.PROGRESS):
            report(line.removeprefix(child.PROGRESS))
        return not line.startswith(child.PROGRESS)

    with tempfile.TemporaryDirectory(prefix="disttrain-transfer-") as name:
        folder = Path(name)
        (folder / child.REQUEST).write_text(json.dumps({"action": action, "artifact": asdict(artifact), **arguments}))
        command = [sys.executable, "-m", child.__name__, name]
        code, _ = run_program(command, variables | credentials, is_logged=is_logged)
        if code != 0:
            raise TransferError(f"its process has ended with code {code}. See the pod's log, and its memory limit")
        response = json.loads((folder / child.RESPONSE).read_text())
    if "error" in response:
        raise TransferError(response["error"], response["reason"])
    return str(response["result"])


def _read_secret(artifact: Artifact, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables in an artifact's Secret. It is read for each attempt, so that it can be corrected."""
    if not artifact.secret:
        return {}
    keys = read_keys(Path(environment.get(env.ARTIFACT_SECRETS, paths.ARTIFACT_SECRETS), artifact.secret))
    if not keys:
        message = (
            f"Secret {artifact.secret} does not exist or is empty. If you create it, the pod sees it in two minutes"
        )
        raise TransferError(message, MISSING_SECRET)
    variables = {name: value.decode(errors="replace").strip() for name, value in keys.items()}
    variables = {name: value for name, value in variables.items() if name.startswith(_PREFIXES)}
    if not variables:
        raise TransferError(
            f"Secret {artifact.secret} has the keys {', '.join(keys)}, but they must be named like the variables "
            "HF_TOKEN, AWS_ACCESS_KEY_ID, GOOGLE_SERVICE_ACCOUNT_KEY or AZURE_STORAGE_ACCOUNT_KEY"
        )
    return variables
