"""The checks of `helm test`. They run in the operator's image and use only the standard library."""

from __future__ import annotations

import json
import os
import ssl
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

ACCOUNT = Path(os.environ.get("SERVICE_ACCOUNT_DIR", "/var/run/secrets/kubernetes.io/serviceaccount"))
TIMEOUT_SECONDS = float(os.environ.get("TIMEOUT_SECONDS", "60"))
"""How long each check is retried, because a new release may still be starting."""


def check_operator() -> str:
    """Check that `/readyz` succeeds."""
    with urllib.request.urlopen(os.environ["HEALTH_URL"] + "/readyz", timeout=5) as response:
        return f"/readyz: {response.status}"


def check_stream() -> str:
    """Check that the stream's certificate is signed by the chart's CA and that it requires a token."""
    context = ssl.create_default_context(cafile=os.environ["STREAM_CA"])
    try:
        urllib.request.urlopen(os.environ["STREAM_URL"] + "/v1/stream", timeout=5, context=context)
    except urllib.error.HTTPError as error:
        if error.code in (400, 401, 403, 426, 503):  # A replica that is not the leader answers 503.
            return f"stream: TLS verified, request without a token was rejected with {error.code}"
        raise
    raise RuntimeError("the stream accepted a request without a token")


def check_api() -> str:
    """Check that the API server serves DistTrainJobs."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
    host = f"[{host}]" if ":" in host else host
    scheme = os.environ.get("KUBERNETES_SCHEME", "https")
    request = urllib.request.Request(f"{scheme}://{host}:{port}/apis/disttrain.dev/v1alpha1")
    request.add_header("Authorization", f"Bearer {(ACCOUNT / 'token').read_text().strip()}")
    context = ssl.create_default_context(cafile=str(ACCOUNT / "ca.crt")) if scheme == "https" else None
    with urllib.request.urlopen(request, timeout=5, context=context) as response:
        served = [resource["name"] for resource in json.load(response)["resources"]]
    if "disttrainjobs" not in served:
        raise RuntimeError(f"disttrainjobs is not among {served}: install the CRD (crds.enabled=true)")
    return "API: disttrainjobs is served"


def run_check(check: Callable[[], str]) -> bool:
    """Retry a check until it passes or times out, print the result and return whether it passed."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            print("ok  ", check(), flush=True)
            return True
        except (OSError, RuntimeError, KeyError, ValueError) as error:
            if time.monotonic() > deadline:
                print("FAIL", check.__name__, "-", error, flush=True)
                return False
        time.sleep(1)


if __name__ == "__main__":
    outcomes = [run_check(check) for check in (check_operator, check_stream, check_api)]
    sys.exit(0 if all(outcomes) else 1)
