"""The HTTP transport to a real API server.

The official Kubernetes client supplies the configuration (kubeconfig, exec plugins, proxies, in-cluster accounts) and
the connection pool. It is imported lazily, because importing it is slow.
"""

from __future__ import annotations

import json
import os
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, override
from urllib.parse import unquote, urlencode, urlsplit
from urllib.request import getproxies

from disttrain.sdk import errors
from disttrain.sdk.execute import ExecPipe, Execution
from disttrain.sdk.transport import JSON, Request, Response

CONNECT_SECONDS = 10
READ_SECONDS = 60
"""Read timeout of ordinary requests.

Streams have none, because they may be idle. As with kubectl, TCP keepalive detects a dead peer within three minutes.
"""
UNAUTHORIZED = 401
TOO_MANY_REQUESTS = 429
BUSY_RETRIES = 10
"""How often a request that the server has turned away is repeated, as in kubectl."""
MAX_RETRY_AFTER_SECONDS = 30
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
        self._reload = reload
        self._retry = _build_retry()
        self._use(api)
        if not api.configuration.verify_ssl:  # The kubeconfig asks for this, so do not warn on every request.
            import urllib3

            urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)

    def _use(self, api: Any) -> None:
        self._api = api
        self._pool = api.rest_client.pool_manager
        if api.configuration.host.startswith("https"):
            self._pool.connection_pool_kw["ssl_context"] = _build_tls_context(api.configuration)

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
        return Execution(self._open_socket(path, command, container, has_input=False))

    def open_pipe(self, path: str, command: Sequence[str], container: str) -> ExecPipe:
        return ExecPipe(self._open_socket(path, command, container, has_input=True))

    def _open_socket(self, path: str, command: Sequence[str], container: str, *, has_input: bool) -> Any:
        from kubernetes.stream.ws_client import create_websocket, get_websocket_url
        from websocket import WebSocketBadStatusException, WebSocketException

        query = [("container", container), ("stdout", "true"), ("stderr", "true"), ("command", list(command))]
        if has_input:
            query.append(("stdin", "true"))
        url = get_websocket_url(self.host.rstrip("/") + path, query)  # type: ignore[no-untyped-call]
        headers = self._authorization()
        try:
            if proxy := getattr(self._pool, "proxy_url", None):  # Only the pool for a SOCKS proxy has this attribute.
                return _open_socks_websocket(self._api.configuration, url, headers, proxy)
            return create_websocket(self._api.configuration, url, headers)  # type: ignore[no-untyped-call]
        except WebSocketBadStatusException as error:
            raise errors.from_status(error.status_code, _decode(error.resp_body or b"")) from error
        except (WebSocketException, OSError) as error:
            raise _describe_connection_error(self.host, error) from error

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
        except errors.NotAllowed:
            response.close()
            raise
        except Exception:  # The kubeconfig is no longer usable, so report the 401.
            return response
        response.close()
        self._use(api)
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
                request.method, url, headers=headers, preload_content=not stream, retries=self._retry,
                redirect=False, body=None if request.body is None else json.dumps(request.body),
                timeout=Timeout(connect=CONNECT_SECONDS, read=None if stream else READ_SECONDS),
            )  # fmt: skip
        except HTTPError as error:
            raise _describe_connection_error(configuration.host, error) from error


def _build_retry() -> Any:
    """Return the policy that repeats a request after a 429, or a 503 with Retry-After, and after nothing else."""
    from urllib3 import Retry

    class BoundedRetry(Retry):
        @override
        def parse_retry_after(self, retry_after: str) -> float:
            return min(super().parse_retry_after(retry_after), MAX_RETRY_AFTER_SECONDS)

    # The server has not acted on such a request, so every method is safe to repeat.
    return BoundedRetry(
        total=BUSY_RETRIES, connect=False, read=False, other=0, allowed_methods=None,
        status_forcelist=[TOO_MANY_REQUESTS], raise_on_status=False, backoff_factor=0.1, backoff_max=4,
    )  # fmt: skip


def _build_tls_context(configuration: Any) -> ssl.SSLContext:
    """Return a context that trusts what kubectl trusts. urllib3 adds the kubeconfig's certificates to it."""
    from urllib3.util import create_urllib3_context

    if not configuration.verify_ssl:
        return create_urllib3_context(cert_reqs=ssl.CERT_NONE)
    context = create_urllib3_context()
    # Since Python 3.13, the default rejects a CA without a key identifier, as older EKS clusters have.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if not configuration.ssl_ca_cert:
        context.load_default_certs()
    return context


def _open_socks_websocket(configuration: Any, url: str, headers: Mapping[str, str], proxy_url: str) -> Any:
    """Connect through a SOCKS proxy, which the Kubernetes client would address as an HTTP proxy."""
    import socks
    from websocket import create_connection

    proxy, server = urlsplit(proxy_url), urlsplit(url)
    is_secure = server.scheme == "wss"
    connection = socks.create_connection(
        (server.hostname, server.port or (443 if is_secure else 80)),
        timeout=CONNECT_SECONDS,
        proxy_type=socks.PROXY_TYPES[proxy.scheme.rstrip("ah").upper()],
        proxy_addr=proxy.hostname,
        proxy_port=proxy.port,
        proxy_rdns=proxy.scheme != "socks4",
        proxy_username=proxy.username and unquote(proxy.username),
        proxy_password=proxy.password and unquote(proxy.password),
    )
    if is_secure:
        context = _build_tls_context(configuration)
        if configuration.ssl_ca_cert:
            context.load_verify_locations(configuration.ssl_ca_cert)
        if configuration.cert_file:
            context.load_cert_chain(configuration.cert_file, configuration.key_file)
        connection = context.wrap_socket(connection, server_hostname=configuration.tls_server_name or server.hostname)
    return create_connection(url, socket=connection, header=dict(headers), subprotocols=["v4.channel.k8s.io"])


def _describe_connection_error(host: str, error: BaseException) -> errors.Unreachable:
    cause = _find_root_cause(error)
    if isinstance(cause, ssl.SSLCertVerificationError):
        return errors.Unreachable(
            f"the certificate of the API server at {host} is not trusted: {cause.verify_message}",
            hint="get a new kubeconfig for the cluster, or correct its certificate-authority or tls-server-name",
        )
    if isinstance(cause, ssl.SSLError) and not isinstance(cause, ssl.SSLEOFError):
        return errors.Unreachable(
            f"the TLS connection to the API server at {host} has failed: {cause}",
            hint="check the server's address and your client certificate in the kubeconfig",
        )
    return errors.Unreachable(
        f"the API server at {host} does not respond: {_root_cause(error)}",
        hint="check that the cluster is running and that the context is correct (--context, --kubeconfig, KUBECONFIG)",
    )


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
        except ValueError, OSError, AttributeError:  # The response has already ended or has not started.
            self._response.close()


def connect(kubeconfig: str | Path | None = None, context: str | None = None) -> tuple[HttpTransport, str]:
    """Return a transport and the default namespace.

    As in kubectl, the configuration comes from `kubeconfig`, KUBECONFIG, ~/.kube/config or the pod's service account.

    Raises:
        NoCluster: If there is no usable configuration.
        NotAllowed: If the login plugin of the kubeconfig fails.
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
    from kubernetes import client
    from urllib3.util import make_headers

    from disttrain.sdk.login import load_kubeconfig

    configuration = _new_configuration()
    load_kubeconfig(path, context, configuration)
    proxy = urlsplit(configuration.proxy or "")
    if (
        configuration.proxy in getproxies().values()
    ):  # As in kubectl, a proxy from the environment does not apply to localhost.
        configuration.no_proxy = ",".join(filter(None, (configuration.no_proxy, "localhost,127.0.0.0/8,::1")))
    if proxy.scheme == "socks5":  # As in kubectl, the proxy resolves the name, which may be private to its network.
        configuration.proxy = proxy._replace(scheme="socks5h").geturl()
    elif proxy.username:
        configuration.proxy_headers = make_headers(
            proxy_basic_auth=f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
        )
    return client.ApiClient(configuration)


def _new_configuration() -> Any:
    from kubernetes import client

    configuration = client.Configuration()
    configuration.keep_alive = True
    return configuration


_NO_CLUSTER_HINT = "set KUBECONFIG or --kubeconfig, or train on this machine with disttrain run --local"


def _decode(data: bytes) -> Any:
    try:
        return json.loads(data)
    except ValueError:
        return data.decode(errors="replace")


def _find_root_cause(error: BaseException) -> BaseException:
    """Return the error that urllib3 has wrapped."""
    inner = (getattr(error, "reason", None), *error.args[:1])
    return next((_find_root_cause(cause) for cause in inner if isinstance(cause, BaseException)), error)


def _root_cause(error: BaseException) -> str:
    return str(_find_root_cause(error)).rsplit(": ", 1)[-1]
