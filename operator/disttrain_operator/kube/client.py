"""The HTTP client for the Kubernetes API server.

This is the only module that imports `kubernetes`. It uses that package's configuration and transport but not its
models, because typed pods take five to ten times the memory and time of plain dicts.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from weakref import WeakValueDictionary

import aiohttp
from aiohttp.http_exceptions import HttpProcessingError
from kubernetes.aio import config as kube_config
from kubernetes.aio.client.configuration import Configuration
from kubernetes.aio.client.rest import RESTClientObject

from disttrain_operator.kube import errors
from disttrain_operator.kube.kinds import PODS, Kind, ObjectVersion, Raw

TIMEOUT = aiohttp.ClientTimeout(total=30, sock_connect=10)
"""The API server normally responds in milliseconds. After this time the response is considered lost."""
CONNECTIONS = 64
NAMESPACE_CONNECTIONS = 16
"""The number of concurrent requests in one namespace, which is enough to hide etcd's 4 ms fsync.

A slow admission webhook in one namespace must not occupy all connections.
"""
MAX_ATTEMPTS = 4
MAX_WAIT = 10.0
"""The longest wait in seconds before a 429 response is retried here. Longer waits are left to the work queue."""
PAGE_SIZE = 20
"""The page size of lists. One object's metadata can be a megabyte of JSON, and 15 times that in memory."""
METADATA_MEDIA_TYPE = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io,application/json"
WATCH_MEDIA_TYPE = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"
WATCH_TIMEOUT = aiohttp.ClientTimeout(sock_connect=10, sock_read=180)
"""The API server sends a bookmark about once a minute, so a connection that is silent for longer is broken."""
TOKEN_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/token")

RequestCounter = Callable[[str, str, int], None]
"""Called with the verb, the resource and the HTTP status of each request. The status is 0 without a response."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Credentials:
    """The connection settings for the API server, for kopf, which has its own HTTP client."""

    server: str
    ca_path: str | None
    certificate_path: str | None
    private_key_path: str | None
    token: str | None
    insecure: bool
    proxy: str | None


async def load_configuration() -> Configuration:
    """Load the configuration from $KUBECONFIG, or else the pod's service account, or else ~/.kube/config."""
    configuration = Configuration()
    if "KUBECONFIG" not in os.environ and TOKEN_FILE.exists():
        kube_config.load_incluster_config(client_configuration=configuration)  # type: ignore[no-untyped-call]
    else:
        file = os.environ.get("KUBECONFIG")
        await kube_config.load_kube_config(config_file=file, client_configuration=configuration)  # type: ignore[no-untyped-call]
    configuration.connection_pool_maxsize = CONNECTIONS
    # aiohttp would look for ~/.netrc in a thread on every request, which takes a third of the time of a write.
    configuration.client_session_kwargs = {"trust_env": False}
    return configuration


class KubeClient:
    """Implements `kinds.Api` over HTTP. Use it as an async context manager."""

    def __init__(self, configuration: Configuration, count: RequestCounter = lambda verb, resource, code: None) -> None:
        self._configuration = configuration
        self._count = count
        self._rest = RESTClientObject(configuration)
        self._limits: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def __aenter__(self) -> KubeClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._rest.close()

    async def credentials(self) -> Credentials:
        """Return the current credentials. The kubelet rotates a service account's token on disk."""
        settings = await self._configuration.auth_settings()
        bearer = settings.get("BearerToken", {}).get("value")
        return Credentials(
            server=self._configuration.host,
            ca_path=self._configuration.ssl_ca_cert,
            certificate_path=self._configuration.cert_file,
            private_key_path=self._configuration.key_file,
            token=bearer.split(" ", 1)[1].strip() if bearer else None,
            insecure=not self._configuration.verify_ssl,
            proxy=self._configuration.proxy,
        )

    async def get(self, kind: Kind, namespace: str, name: str) -> Raw:
        """Return an object."""
        return await self._request("get", kind, kind.path(namespace, name))

    async def create(self, kind: Kind, body: Raw) -> Raw:
        """Create an object and return it as stored."""
        # By default the API server drops a misspelled field of a user's pod template with only a warning.
        query = "?fieldValidation=Strict" if kind is PODS else ""
        return await self._request("create", kind, kind.path(body["metadata"].get("namespace")) + query, body)

    async def dry_run(self, kind: Kind, body: Raw) -> None:
        """Raise the error with which the creation of an object would fail."""
        path = f"{kind.path(body['metadata'].get('namespace'))}?dryRun=All&fieldValidation=Strict"
        await self._request("create", kind, path, body)

    async def replace(self, kind: Kind, body: Raw, sub: str | None = None) -> Raw:
        """Update an object or its subresource `sub` if the body's resourceVersion is current."""
        meta = body["metadata"]
        return await self._request("update", kind, kind.path(meta["namespace"], meta["name"], sub), body)

    async def delete(self, kind: Kind, namespace: str, name: str, uid: str, grace: int | None = None) -> Raw | None:
        """Delete an object if it has this UID. Return it if it is still terminating, and otherwise None."""
        options: Raw = {"preconditions": {"uid": uid}, "propagationPolicy": "Background"}
        if grace is not None:
            options["gracePeriodSeconds"] = grace
        response = await self._request("delete", kind, kind.path(namespace, name), options)
        return None if response.get("kind") == "Status" else response

    async def list_metadata(
        self, kind: Kind, namespace: str | None, selector: str = ""
    ) -> AsyncIterator[ObjectVersion]:
        """Yield the matching objects from a consistent, paginated list of metadata."""
        async for item in self.list_objects(kind, namespace, {"labelSelector": selector}, METADATA_MEDIA_TYPE):
            meta = item.get("metadata", {})
            yield ObjectVersion(
                meta.get("namespace", ""), meta["name"], meta.get("uid", ""), meta.get("resourceVersion", "")
            )

    async def list_objects(
        self, kind: Kind, namespace: str | None, selectors: dict[str, str], accept: str = "application/json"
    ) -> AsyncIterator[Raw]:
        """Yield the objects that match the query parameters in `selectors`, one page at a time."""
        token: str | None = ""
        while token is not None:
            query = {"limit": str(PAGE_SIZE), **selectors, "continue": token}
            path = f"{kind.path(namespace)}?{urlencode({k: v for k, v in query.items() if v})}"
            response = await self._request("list", kind, path, accept=accept)
            for item in response.get("items") or []:
                yield item
            token = response.get("metadata", {}).get("continue") or None

    async def watch_metadata(self, kind: Kind, namespace: str | None, selector: str) -> AsyncIterator[Raw | None]:
        """Yield None once the watch has started, then the metadata of each existing, changed or deleted object."""
        async for _, metadata in self.watch(kind, namespace, selector, WATCH_MEDIA_TYPE):
            yield metadata

    async def watch(
        self, kind: Kind, namespace: str | None = None, selector: str = "", accept: str = "application/json"
    ) -> AsyncIterator[tuple[str, Raw | None]]:
        """Yield `("STARTED", None)`, and then the event type with each existing, changed or deleted object.

        The iterator ends when the server closes the watch. It has its own connection, so it delays no other request.
        """
        query = urlencode({"watch": "true", "allowWatchBookmarks": "true", "labelSelector": selector})
        description = f"watch {kind.path(namespace)}"
        rest = RESTClientObject(self._configuration)
        url = f"{self._configuration.host}{kind.path(namespace)}?{query}"
        try:
            token = (await self.credentials()).token
            headers = {"Accept": accept} | ({"Authorization": f"Bearer {token}"} if token else {})
            reply = (await rest.request("GET", url, headers, _request_timeout=WATCH_TIMEOUT)).response  # type: ignore[no-untyped-call]
            if reply.status >= 400:
                _parse_response(reply.status, await reply.read(), None, description)
            yield "STARTED", None
            async for line in reply.content:
                event = json.loads(line)
                if event["type"] in ("ADDED", "MODIFIED", "DELETED"):
                    yield event["type"], event["object"]
        except (aiohttp.ClientError, HttpProcessingError, TimeoutError, OSError, ValueError) as error:
            raise errors.NoResponse(f"{description}: {str(error) or type(error).__name__}") from error
        finally:
            await rest.close()

    async def _request(
        self, verb: str, kind: Kind, path: str, body: Raw | None = None, accept: str = "application/json"
    ) -> Raw:
        tries = 1
        while True:
            try:
                async with self._limit_namespace(path):
                    return await self._send(verb, kind, path, body, accept)
            except errors.ClusterError as error:
                if error.code != 429 or tries == MAX_ATTEMPTS:
                    raise
                wait = min(1.0 if error.retry_after is None else error.retry_after, MAX_WAIT)
            tries += 1
            await asyncio.sleep(wait * random.uniform(1.0, 1.5))

    def _limit_namespace(self, path: str) -> AbstractAsyncContextManager[None]:
        namespace = path.partition("/namespaces/")[2].partition("/")[0]
        if not namespace:
            return nullcontext()
        return self._limits.setdefault(namespace, asyncio.Semaphore(NAMESPACE_CONNECTIONS))

    async def _send(self, verb: str, kind: Kind, path: str, body: Raw | None, accept: str) -> Raw:
        description = f"{verb} {path.partition('?')[0]}"
        headers = {"Accept": accept, "Content-Type": "application/json", "User-Agent": "disttrain-operator"}
        method = {"get": "GET", "list": "GET", "create": "POST", "update": "PUT", "delete": "DELETE"}[verb]
        try:
            if bearer := (await self._configuration.auth_settings()).get("BearerToken"):
                headers["Authorization"] = bearer["value"] or ""
            url = self._configuration.host + path
            response = await self._rest.request(method, url, headers, body, _request_timeout=TIMEOUT)  # type: ignore[no-untyped-call]
            text = await response.read()
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            self._count(verb, kind.plural, 0)
            raise errors.NoResponse(f"{description}: no reply: {str(error) or type(error).__name__}") from error
        self._count(verb, kind.plural, response.status)
        return _parse_response(response.status, text, response.headers.get("Retry-After"), description)


def _parse_response(code: int, text: bytes, retry_after: str | None, description: str) -> Raw:
    try:
        parsed: Any = json.loads(text) if text else {}
    except ValueError:  # A proxy in front of the API server may respond with HTML.
        parsed = {"message": text[:200].decode(errors="replace")}
    body: Raw = parsed if isinstance(parsed, dict) else {"message": str(parsed)[:200]}
    if code < 400:
        return body
    seconds = float(retry_after) if retry_after and retry_after.isdecimal() else None
    raise errors.error_from_response(
        code, str(body.get("reason", "")), str(body.get("message", "")), seconds, description
    )
