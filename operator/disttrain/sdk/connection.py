"""The HTTP transport to a real API server.

The official Kubernetes client supplies the configuration (kubeconfig, exec plugins, proxies, in-cluster accounts) and
the connection pool. It is imported lazily, because importing it is slow.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlencode, urlsplit
from urllib.request import getproxies

from disttrain.sdk import errors
from disttrain.sdk.execute import ExecPipe, Execution, open_pipe, start
from disttrain.sdk.transport import JSON, Request, Response

CONNECT_SECONDS = 10
READ_SECONDS = 60
"""Read timeout of ordinary requests.

Streams have none, because they may be idle. As with kubectl, TCP keepalive detects a dead peer within three minutes.
"""
UNAUTHORIZED = 401
IN_CLUSTER_NAMESPACE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


class HttpTransport:
    """A `Transport` that exchanges raw JSON, which is five to ten times faster than the client's typed models."""

    def __init__(self, api: Any, reload: Callable[[], Any] | None = None) -> None:
        """Wrap a Kubernetes API client.

        Args:
            api: A `kubernetes.client.ApiClient`.
            reload: Builds a new client from the kubeconfig. It is called after a 401, as the token may have been
                replaced.
        """
        self._api = api
        self._reload = reload
        self._pool = api.rest_client.pool_manager
        if not api.configuration.verify_ssl:  # The kubeconfig asks for this, so do not warn on every request.
            import urllib3

            urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)

    @property
    def host(self) -> str:
        return str(self._api.configuration.host)

    def send(self, request: Request) -> Response:
        response = self._request_with_reauth(request, stream=False)
        body = _decode(response.data)
        if response.status >= 400:
            raise errors.from_status(response.status, body)
        return Response(response.status, body)

    def stream(self, request: Request) -> HttpLines:
        response = self._request_with_reauth(request, stream=True)
        if response.status >= 400:
            raise errors.from_status(response.status, _decode(response.read()))
        return HttpLines(response)

    def execute(self, path: str, command: Sequence[str], container: str) -> Execution:
        configuration = self._api.configuration
        url = configuration.host.rstrip("/") + path
        return start(configuration, url, self._authorization(), command, container)

    def open_pipe(self, path: str, command: Sequence[str], container: str) -> ExecPipe:
        configuration = self._api.configuration
        url = configuration.host.rstrip("/") + path
        return open_pipe(configuration, url, self._authorization(), command, container)

    def _authorization(self) -> dict[str, str]:
        # auth_settings() refreshes the token of an exec plugin when it expires.
        settings = self._api.configuration.auth_settings().values()
        return {s["key"]: s["value"] for s in settings if s.get("in") == "header" and s.get("value")}

    def _request_with_reauth(self, request: Request, *, stream: bool) -> Any:
        response = self._request(request, stream=stream)
        if response.status != UNAUTHORIZED or self._reload is None:
            return response
        try:
            api = self._reload()
        except Exception:  # The kubeconfig is no longer usable, so report the 401.
            return response
        response.close()
        self._api = api
        self._pool = self._api.rest_client.pool_manager
        return self._request(request, stream=stream)

    def _request(self, request: Request, *, stream: bool) -> Any:
        from urllib3 import Timeout
        from urllib3.exceptions import HTTPError

        configuration = self._api.configuration
        url = configuration.host.rstrip("/") + request.path + (f"?{urlencode(request.query)}" if request.query else "")
        headers = {"Accept": f"{JSON}, */*", "Content-Type": request.content_type, "User-Agent": "disttrain-sdk"}
        headers |= self._authorization()
        try:
            return self._pool.request(
                request.method, url, headers=headers, preload_content=not stream, retries=False, redirect=False,
                body=None if request.body is None else json.dumps(request.body),
                timeout=Timeout(connect=CONNECT_SECONDS, read=None if stream else READ_SECONDS),
            )  # fmt: skip
        except HTTPError as error:
            raise errors.Unreachable(
                f"the API server at {configuration.host} does not respond: {_root_cause(error)}",
                hint="check that the cluster is running and that the context is correct (--context, --kubeconfig, "
                "KUBECONFIG)",
            ) from error


class HttpLines:
    """The lines of a streaming response."""

    def __init__(self, response: Any) -> None:
        self._response = response
        self._closed = False

    def __iter__(self) -> Iterator[bytes]:
        from urllib3.exceptions import HTTPError

        remainder = b""
        try:
            for chunk in self._response.stream(amt=None, decode_content=True):
                *lines, remainder = (remainder + chunk).split(b"\n")
                yield from lines
        except (HTTPError, OSError, ValueError) as error:
            if self._closed:
                return
            raise errors.Unreachable(f"the connection was lost: {_root_cause(error)}") from error
        finally:
            self._response.close()  # A partly read connection must not return to the pool.
        if remainder:
            yield remainder

    def close(self) -> None:
        """Close the response, waking any thread that is waiting for a line."""
        self._closed = True
        try:
            self._response.shutdown()
        except (ValueError, OSError, AttributeError):  # The response has already ended or has not started.
            self._response.close()


def connect(kubeconfig: str | Path | None = None, context: str | None = None) -> tuple[HttpTransport, str]:
    """Return a transport and the default namespace.

    As in kubectl, the configuration comes from `kubeconfig`, KUBECONFIG, ~/.kube/config or the pod's service account.

    Raises:
        NoCluster: If there is no usable configuration.
    """
    import yaml
    from kubernetes import client, config
    from kubernetes.config.kube_config import KubeConfigLoader, KubeConfigMerger

    explicit = kubeconfig is not None or context is not None or bool(os.environ.get("KUBECONFIG"))
    file = Path(kubeconfig or os.environ.get("KUBECONFIG") or "~/.kube/config").expanduser()
    if not explicit and not file.exists() and IN_CLUSTER_NAMESPACE.exists():
        settings = _new_configuration()
        config.load_incluster_config(client_configuration=settings)  # type: ignore[no-untyped-call]
        return HttpTransport(client.ApiClient(settings)), IN_CLUSTER_NAMESPACE.read_text().strip()
    config_path = str(kubeconfig or os.environ.get("KUBECONFIG") or "") or None
    try:
        api = _load_client(config_path, context)
        merged = KubeConfigMerger(config_path or str(file)).config  # type: ignore[no-untyped-call]
        chosen = KubeConfigLoader(merged, active_context=context).current_context  # type: ignore[no-untyped-call]
    except (config.ConfigException, yaml.YAMLError, TypeError, ValueError, KeyError, OSError) as error:
        reason = " ".join(str(error).split())
        raise errors.NoCluster(f"no usable kubeconfig at {file}: {reason}", hint=_NO_CLUSTER_HINT) from error
    except ImportError as error:
        raise errors.NoCluster(f"a SOCKS proxy is set: {error}", hint="pip install pysocks") from error
    reload = partial(_load_client, config_path, chosen["name"])  # Pin the context, because the current one may change.
    return HttpTransport(api, reload), (chosen.get("context") or {}).get("namespace") or "default"


def _load_client(path: str | None, context: str | None) -> Any:
    from kubernetes import client, config
    from urllib3.util import make_headers

    configuration = _new_configuration()
    config.load_kube_config(config_file=path, context=context, client_configuration=configuration)  # type: ignore[no-untyped-call]
    proxy = urlsplit(configuration.proxy or "")
    if (
        configuration.proxy in getproxies().values()
    ):  # As in kubectl, a proxy from the environment does not apply to localhost.
        configuration.no_proxy = ",".join(filter(None, (configuration.no_proxy, "localhost,127.0.0.0/8,::1")))
    if proxy.username:
        configuration.proxy_headers = make_headers(
            proxy_basic_auth=f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
        )
    return client.ApiClient(configuration)


def _new_configuration() -> Any:
    from kubernetes import client

    configuration = client.Configuration()
    configuration.keep_alive = True
    return configuration


_NO_CLUSTER_HINT = "set KUBECONFIG or --kubeconfig; for a local cluster: make cluster-up"


def _decode(data: bytes) -> Any:
    try:
        return json.loads(data)
    except ValueError:
        return data.decode(errors="replace")


def _root_cause(error: BaseException) -> str:
    reason = getattr(error, "reason", None)
    return _root_cause(reason) if isinstance(reason, BaseException) else str(error).rsplit(": ", 1)[-1]
