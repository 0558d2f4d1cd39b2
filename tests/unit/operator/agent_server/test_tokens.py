"""Tests the interpretation of TokenReviews."""

from __future__ import annotations

from typing import Any

import pytest

from disttrain_operator.agent_server import PodIdentity
from disttrain_operator.agent_server.tokens import build_authenticator, build_review, parse_identity
from disttrain_operator.kube.kinds import Kind, Raw
from support.fakes.kube import FakeKube


def make_response(**status: Any) -> Raw:
    extra = {
        "authentication.kubernetes.io/pod-name": ["mnist-0"],
        "authentication.kubernetes.io/pod-uid": ["uid-0"],
    }
    user = {"username": "system:serviceaccount:team:default", "extra": extra}
    return {"status": {"authenticated": True, "audiences": ["disttrain.dev/operator"], "user": user} | status}


def test_valid_review_yields_pod_identity() -> None:
    assert parse_identity(make_response()) == PodIdentity(namespace="team", name="mnist-0", uid="uid-0")


@pytest.mark.parametrize(
    "response",
    [
        pytest.param({}, id="no answer at all"),
        pytest.param({"status": {"error": "expired"}}, id="expired"),
        pytest.param(make_response(authenticated=False), id="not authenticated"),
        pytest.param(make_response(authenticated="true"), id="not really authenticated"),
        pytest.param(make_response(audiences=["https://kubernetes.default.svc"]), id="for another audience"),
        pytest.param(make_response(audiences=None), id="for no audience"),
        pytest.param(
            make_response(user={"username": "admin", "extra": make_response()["status"]["user"]["extra"]}),
            id="a person",
        ),
        pytest.param(make_response(user={"username": "system:serviceaccount:team:default"}), id="not bound to a pod"),
    ],
)
def test_incomplete_review_is_rejected(response: Raw) -> None:
    assert parse_identity(response) is None


def test_review_requests_operator_audience() -> None:
    assert build_review("abc")["spec"] == {"token": "abc", "audiences": ["disttrain.dev/operator"]}


async def test_empty_token_is_not_reviewed() -> None:
    class UnusedKube(FakeKube):
        async def create(self, kind: Kind, body: Raw) -> Raw:
            raise AssertionError("asked")

    assert await build_authenticator(UnusedKube())("") is None
