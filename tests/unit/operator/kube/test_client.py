"""Tests the Kubernetes client against an HTTP server with scripted responses."""

from __future__ import annotations

import asyncio
import base64
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from kubernetes.aio import config as kube_config
from kubernetes.aio.client.configuration import Configuration

from disttrain_operator.kube import client as module
from disttrain_operator.kube import errors
from disttrain_operator.kube.client import KubeClient, load_configuration
from disttrain_operator.kube.kinds import CLAIMS, EVENTS, JOBS, PODS, Kind

ScriptedResponse = tuple[int, Any]
Reply = web.StreamResponse | Awaitable[web.StreamResponse]


class Server:
    """Sends the scripted responses in order and records the requests."""

    def __init__(self) -> None:
        self.responses: list[ScriptedResponse | Callable[[web.Request], Reply]] = []
        self.requests: list[tuple[str, str, dict[str, str], Any]] = []
        self.counted: list[tuple[str, str, int]] = []
        self.retry_after = "0"

    async def handle(self, request: web.Request) -> web.StreamResponse:
        body = await request.json() if request.can_read_body else None
        self.requests.append((request.method, request.path_qs, dict(request.headers), body))
        scripted = self.responses.pop(0)
        if callable(scripted):
            found = scripted(request)
            return await found if isinstance(found, Awaitable) else found
        code, found = scripted
        return web.json_response(found, status=code, headers={"Retry-After": self.retry_after} if code == 429 else {})


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    yield Server()


@pytest.fixture
async def cluster(server: Server) -> AsyncIterator[KubeClient]:
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", server.handle)
    runner = web.AppRunner(application)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    configuration = Configuration(host=f"http://127.0.0.1:{runner.addresses[0][1]}")
    configuration.api_key["BearerToken"] = "Bearer secret"
    async with KubeClient(configuration, lambda *found: server.counted.append(found)) as created:
        yield created
    await runner.cleanup()


def make_status(reason: str, message: str = "because") -> dict[str, Any]:
    return {"kind": "Status", "status": "Failure", "reason": reason, "message": message}


async def test_request_paths(server: Server, cluster: KubeClient) -> None:
    job = {"metadata": {"name": "mnist", "namespace": "team", "resourceVersion": "7"}}
    server.responses = [(200, {}), (201, {}), (200, {}), (200, {"kind": "Pod"})]
    await cluster.get(CLAIMS, "team", "data")
    await cluster.create(EVENTS, {"metadata": {"name": "e", "namespace": "team"}})
    await cluster.replace(JOBS, job, "status")
    await cluster.delete(PODS, "team", "mnist-0", "uid-0", grace=0)
    assert [(method, path) for method, path, _, _ in server.requests] == [
        ("GET", "/api/v1/namespaces/team/persistentvolumeclaims/data"),
        ("POST", "/apis/events.k8s.io/v1/namespaces/team/events"),
        ("PUT", "/apis/disttrain.dev/v1alpha1/namespaces/team/disttrainjobs/mnist/status"),
        ("DELETE", "/api/v1/namespaces/team/pods/mnist-0"),
    ]
    assert (
        server.requests[3][3]["preconditions"] == {"uid": "uid-0"} and server.requests[3][3]["gracePeriodSeconds"] == 0
    )
    assert all(headers["Authorization"] == "Bearer secret" for _, _, headers, _ in server.requests)
    assert server.counted[0] == ("get", "persistentvolumeclaims", 200)


@pytest.mark.parametrize(
    ("code", "reason", "kind"),
    [
        (404, "NotFound", errors.NotFound),
        (409, "AlreadyExists", errors.AlreadyExists),
        (409, "Conflict", errors.Conflict),
        (403, "Forbidden", errors.Rejected),
        (422, "Invalid", errors.Rejected),
        (500, "InternalError", errors.ClusterError),
    ],
)
async def test_status_codes_map_to_error_classes(
    server: Server, cluster: KubeClient, code: int, reason: str, kind: type
) -> None:
    server.responses = [(code, make_status(reason, "pods is full"))]
    with pytest.raises(errors.ClusterError, match="pods is full") as caught:
        await cluster.get(PODS, "team", "mnist-0")
    assert type(caught.value) is kind and caught.value.code == code


async def test_429_is_retried(server: Server, cluster: KubeClient) -> None:
    server.responses = [
        (429, make_status("TooManyRequests")),
        (429, make_status("TooManyRequests")),
        (201, {"kind": "Pod"}),
    ]
    assert await cluster.create(PODS, {"metadata": {"name": "a", "namespace": "team"}}) == {"kind": "Pod"}
    assert len(server.requests) == 3


async def test_persistent_429_raises(server: Server, cluster: KubeClient) -> None:
    server.responses = [(429, make_status("TooManyRequests"))] * module.MAX_ATTEMPTS
    with pytest.raises(errors.ClusterError) as caught:
        await cluster.get(PODS, "team", "a")
    assert caught.value.code == 429 and len(server.requests) == module.MAX_ATTEMPTS


async def test_retry_after_is_honored(server: Server, cluster: KubeClient) -> None:
    server.retry_after = "1"
    server.responses = [(429, make_status("TooManyRequests")), (201, {"kind": "Pod"})]
    began = time.monotonic()
    await cluster.create(PODS, {"metadata": {"name": "a", "namespace": "team"}})
    assert time.monotonic() - began >= 1.0


async def test_long_retry_after_is_left_to_the_queue(
    server: Server, cluster: KubeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "MAX_WAIT", 0.01)
    server.retry_after = "60"
    server.responses = [(429, make_status("TooManyRequests"))] * module.MAX_ATTEMPTS
    with pytest.raises(errors.ClusterError) as caught:
        await cluster.get(PODS, "team", "a")
    assert caught.value.retry_after == 60.0


async def test_timed_out_write_may_have_been_applied(
    server: Server, cluster: KubeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "TIMEOUT", aiohttp.ClientTimeout(total=0.1))
    created, release = [], asyncio.Event()

    async def respond_slowly(request: web.Request) -> web.StreamResponse:
        created.append(await request.json())
        await release.wait()
        return web.json_response({"kind": "Pod"}, status=201)

    server.responses = [respond_slowly, (409, make_status("AlreadyExists", "there is one"))]
    pod = {"metadata": {"name": "a", "namespace": "team"}}
    try:
        with pytest.raises(errors.NoResponse, match="no reply: .*Timeout"):
            await cluster.create(PODS, pod)
        with pytest.raises(errors.AlreadyExists):  # The next reconcile gets this.
            await cluster.create(PODS, pod)
    finally:
        release.set()
    assert created == [pod] and server.counted == [("create", "pods", 0), ("create", "pods", 409)]


async def test_closed_connection_raises_no_response(server: Server, cluster: KubeClient) -> None:
    def hang_up(request: web.Request) -> web.StreamResponse:
        assert request.transport is not None
        request.transport.abort()
        return web.Response()

    server.responses = [hang_up]
    with pytest.raises(errors.NoResponse):
        await cluster.create(PODS, {"metadata": {"name": "a", "namespace": "team"}})
    assert server.counted == [("create", "pods", 0)]


async def test_html_error_body_is_in_the_message(server: Server, cluster: KubeClient) -> None:
    server.responses = [lambda request: web.Response(status=502, text="<html>Bad Gateway</html>")]
    with pytest.raises(errors.ClusterError, match="Bad Gateway"):
        await cluster.get(PODS, "team", "a")


async def test_list_is_paginated_and_metadata_only(server: Server, cluster: KubeClient) -> None:
    def page(name: str, token: str) -> ScriptedResponse:
        meta = {"namespace": "team", "name": name, "uid": f"uid-{name}", "resourceVersion": "5"}
        return 200, {"metadata": {"continue": token}, "items": [{"metadata": meta}]}

    server.responses = [page("a", "next"), page("b", "")]
    found = [item async for item in cluster.list_metadata(PODS, "team", "disttrain.dev/job")]
    assert [(i.name, i.uid, i.version) for i in found] == [("a", "uid-a", "5"), ("b", "uid-b", "5")]
    assert "PartialObjectMetadataList" in server.requests[0][2]["Accept"]
    assert "labelSelector=disttrain.dev/job" in server.requests[0][1] and "continue=next" in server.requests[1][1]


async def test_delete_returns_object_only_while_terminating(server: Server, cluster: KubeClient) -> None:
    server.responses = [(200, {"kind": "Status", "status": "Success"}), (200, {"kind": "Pod"})]
    assert await cluster.delete(JOBS, "team", "mnist", "u") is None
    assert await cluster.delete(PODS, "team", "mnist-0", "u") == {"kind": "Pod"}


async def test_credentials(cluster: KubeClient) -> None:
    found = await cluster.credentials()
    assert found.token == "secret" and found.server.startswith("http://127.0.0.1")


async def test_kubeconfig_is_loaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ca = base64.b64encode(b"PEM").decode()
    config = {
        "current-context": "c", "contexts": [{"name": "c", "context": {"cluster": "k", "user": "u"}}],
        "clusters": [{"name": "k", "cluster": {"server": "https://198.18.0.2:6443", "certificate-authority-data": ca}}],
        "users": [{"name": "u", "user": {"token": "abc"}}],
    }  # fmt: skip
    file = tmp_path / "config"
    file.write_text(json.dumps(config))
    monkeypatch.setenv("KUBECONFIG", str(file))
    configuration = await load_configuration()
    assert configuration.host == "https://198.18.0.2:6443"
    assert (await configuration.auth_settings())["BearerToken"]["value"] == "Bearer abc"


def test_cluster_wide_path() -> None:
    assert Kind("api/v1", "pods").path() == "/api/v1/pods"


async def test_service_account_token_is_reloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kubelet rotates the token on disk, and the client rereads it every minute."""
    loader = kube_config.incluster_config
    token, ca = tmp_path / "token", tmp_path / "ca.crt"
    token.write_text("old")
    ca.write_text("PEM")
    for name, value in {"SERVICE_TOKEN_FILENAME": token, "SERVICE_CERT_FILENAME": ca}.items():
        monkeypatch.setattr(loader, name, str(value))
    monkeypatch.setattr(module, "TOKEN_FILE", token)
    monkeypatch.delenv("KUBECONFIG", raising=False)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "198.18.0.2")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "6443")
    configuration = await load_configuration()
    token.write_text("new")
    assert (await configuration.auth_settings())["BearerToken"]["value"] == "bearer old"
    later = SimpleNamespace(now=lambda: datetime.now() + timedelta(seconds=61))  # noqa: DTZ005, TID251 - as the client does
    monkeypatch.setattr(loader, "datetime", SimpleNamespace(datetime=later, timedelta=timedelta))
    assert (await configuration.auth_settings())["BearerToken"]["value"] == "bearer new"


async def test_hanging_namespace_leaves_connections_for_others(server: Server, cluster: KubeClient) -> None:
    release = asyncio.Event()

    async def respond(request: web.Request) -> web.StreamResponse:
        if "/slow/" in request.path:
            await release.wait()
        return web.json_response({})

    server.responses = [respond] * 101
    slow = asyncio.gather(*(cluster.get(PODS, "slow", f"pod-{number}") for number in range(100)))
    while len(server.requests) < module.NAMESPACE_CONNECTIONS:
        await asyncio.sleep(0.01)
    await cluster.get(PODS, "team", "mnist-0")
    assert len(server.requests) == module.NAMESPACE_CONNECTIONS + 1
    release.set()
    await slow
