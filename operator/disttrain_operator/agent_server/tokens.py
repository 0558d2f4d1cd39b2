"""Authenticates an agent's projected service account token with a TokenReview.

The kubelet binds the token to one pod, so the review's result identifies that pod. `agent_server` uses this function.
"""

from __future__ import annotations

from disttrain_contract import names
from disttrain_operator.agent_server.authentication import Authenticate, PodIdentity
from disttrain_operator.kube.kinds import TOKEN_REVIEWS, Api, Raw
from disttrain_operator.manifests import raw

POD_NAME = "authentication.kubernetes.io/pod-name"
POD_UID = "authentication.kubernetes.io/pod-uid"
SERVICE_ACCOUNT_PREFIX = "system:serviceaccount:"


def build_authenticator(api: Api) -> Authenticate:
    """Return a function that reviews a token. It raises `ClusterError` if the review fails."""

    async def authenticate(token: str) -> PodIdentity | None:
        return parse_identity(await api.create(TOKEN_REVIEWS, build_review(token))) if token else None

    return authenticate


def build_review(token: str) -> Raw:
    """Return a TokenReview for the operator's audience, so that a pod's ordinary API token is not accepted."""
    return {
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenReview",
        "metadata": {},
        "spec": {"token": token, "audiences": [names.TOKEN_AUDIENCE]},
    }


def parse_identity(response: Raw) -> PodIdentity | None:
    """Return the pod from a completed review, or None unless it shows a valid pod-bound token for our audience."""
    status = raw.obj(response, "status")
    user = raw.obj(status, "user")
    account = raw.text(user, "username") or ""
    extra = raw.obj(user, "extra")
    name = _get_single_value(raw.items(extra, POD_NAME))
    uid = _get_single_value(raw.items(extra, POD_UID))
    if status.get("authenticated") is not True or names.TOKEN_AUDIENCE not in raw.items(status, "audiences"):
        return None
    if not account.startswith(SERVICE_ACCOUNT_PREFIX) or name is None or uid is None:
        return None
    return PodIdentity(namespace=account.removeprefix(SERVICE_ACCOUNT_PREFIX).partition(":")[0], name=name, uid=uid)


def _get_single_value(values: list[object]) -> str | None:
    return values[0] if len(values) == 1 and isinstance(values[0], str) else None
