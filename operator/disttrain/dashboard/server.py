"""The dashboard's HTTP server. It listens on loopback and only reads.

Every process on the machine and every page in the user's browser can reach loopback, so the server checks:

- The Host header, against DNS rebinding.
- The Origin and Sec-Fetch-Site headers, against other pages.
- A random token, against other users. It is sent in a header, because cookies would also go to other local ports.

The static files contain no data and need no token.
"""

from __future__ import annotations

import json
import re
import secrets
import socket
import socketserver
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from importlib import resources
from importlib.resources.abc import Traversable
from typing import Any, Protocol, override
from urllib.parse import parse_qsl

from disttrain.dashboard import views
from disttrain.dashboard.logs import LogQuery, parse_log_query
from disttrain.dashboard.views import JobEntry, Json
from disttrain.sdk import errors
from disttrain.sdk.job import Worker
from disttrain.sdk.usage import describe_usage
from disttrain_contract.pending import PendingConnections
from disttrain_contract.usage import WorkerUsage

MAX_PENDING = 64
REQUEST_SECONDS = 30
"""The limits on connections that have not sent a complete request."""
LOOPBACK = "127.0.0.1"
SECURITY_HEADERS = {
    # With Trusted Types, the browser itself refuses to parse any string as HTML.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}
_CONTENT_TYPES = {
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "svg": "image/svg+xml",
}
_LOOPBACK_HOST = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d{1,5})?")
"""Any port is accepted, because `ssh -L` may forward another one."""
_API_PATH = re.compile(r"/api/(?P<source>\w+)/(?P<view>jobs|job|history|usage|log)")


class Source(Protocol):
    """A place where jobs run. Methods are called concurrently, and raise the SDK's errors."""

    def list_jobs(self) -> Sequence[JobEntry]:
        """Return all jobs."""

    def get_job(self, job_id: str) -> tuple[JobEntry, Sequence[Worker]]:
        """Return a job and its pods."""

    def measure_usage(self, entry: JobEntry, workers: Sequence[Worker]) -> Mapping[str, WorkerUsage]:
        """Return the use of resources by pod name."""

    def read_history(self, job_id: str) -> Json:
        """Return a job's curves, as `views.describe_history` does."""

    def read_log(self, job_id: str, query: LogQuery) -> Json:
        """Return the end of a log, as `logs.describe_log` does."""


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response."""

    status: int
    content_type: str
    body: bytes


def find_refusal(path: str, headers: Mapping[str, str], token: str) -> tuple[HTTPStatus, str] | None:
    """Return the status and the reason with which a request is refused, or None. Header names are in lowercase."""
    host = headers.get("host", "").lower()
    if not _LOOPBACK_HOST.fullmatch(host):
        return HTTPStatus.FORBIDDEN, f"the dashboard answers only at {LOOPBACK} and localhost"
    is_api = path.startswith("/api/")
    is_other_site = is_api and headers.get("sec-fetch-site", "same-origin") != "same-origin"
    if is_other_site or headers.get("origin", f"http://{host}") != f"http://{host}":
        return HTTPStatus.FORBIDDEN, "the dashboard does not answer requests from other origins"
    if is_api and not secrets.compare_digest(headers.get("authorization", "").encode(), f"Bearer {token}".encode()):
        return (
            HTTPStatus.UNAUTHORIZED,
            "the token is missing or wrong; open the link that `disttrain dashboard` printed at its latest start",
        )
    return None


class Dashboard:
    """Answers requests.

    Args:
        sources: The sources by their name in the page's addresses.
        about: The page's description of the sources.
        now: Returns the current time.
    """

    def __init__(self, sources: Mapping[str, Source], about: Json, now: Callable[[], datetime]) -> None:
        self.token = secrets.token_urlsafe(32)
        self._sources = sources
        self._about = about
        self._now = now
        self._static = dict(_load_static_files(resources.files("disttrain.dashboard") / "static"))
        self._static["/"] = self._static.pop("/index.html")

    def respond(self, target: str, headers: Mapping[str, str]) -> Response:
        """Return the response to a GET request for a path with its query."""
        path, _, query = target.partition("?")
        if refusal := find_refusal(path, headers, self.token):
            return _build_error(*refusal)
        if path == "/api/about":
            return _build_json(HTTPStatus.OK, self._about | {"sources": list(self._sources)})
        match = _API_PATH.fullmatch(path)
        if match is None or match["source"] not in self._sources:
            return self._static.get(path) or _build_error(HTTPStatus.NOT_FOUND, "there is no such page")
        try:
            view = self._read_view(self._sources[match["source"]], match["view"], dict(parse_qsl(query)))
            return _build_json(HTTPStatus.OK, view)
        except errors.DisttrainError as error:
            status = HTTPStatus.NOT_FOUND if isinstance(error, errors.NotFound) else HTTPStatus.BAD_GATEWAY
            return _build_error(status, str(error), error.hint)
        except Exception as error:  # One unreadable job must not end the server.
            return _build_error(HTTPStatus.INTERNAL_SERVER_ERROR, f"{type(error).__name__}: {error}")

    def _read_view(self, source: Source, view: str, query: Mapping[str, str]) -> Json:
        job_id = query.get("id", "")
        if view == "jobs":
            return {"jobs": [views.summarize_job(entry, self._now()) for entry in source.list_jobs()]}
        if view == "job":
            return views.describe_job(*source.get_job(job_id), self._now())
        if view == "usage":
            entry, workers = source.get_job(job_id)
            usage = source.measure_usage(entry, workers)
            return {worker.name: describe_usage(worker, usage.get(worker.name)) for worker in workers}
        if view == "history":
            return source.read_history(job_id)
        return source.read_log(job_id, parse_log_query(query))


def _load_static_files(directory: Traversable, prefix: str = "") -> Iterator[tuple[str, Response]]:
    """Yield the response for each file's path. Requests are looked up among these, and never in the file system."""
    for entry in directory.iterdir():
        path = f"{prefix}/{entry.name}"
        if entry.is_dir():
            yield from _load_static_files(entry, path)
        elif content_type := _CONTENT_TYPES.get(entry.name.rpartition(".")[2]):
            yield path, Response(HTTPStatus.OK, content_type, entry.read_bytes())


def _build_json(status: int, value: Json) -> Response:
    return Response(status, "application/json", json.dumps(value, separators=(",", ":")).encode())


def _build_error(status: int, message: str, hint: str = "") -> Response:
    return _build_json(status, {"error": message, "hint": hint})


class DashboardServer(socketserver.ThreadingTCPServer):
    """Serves a `Dashboard` on loopback, with a thread for each request because the SDK blocks.

    Args:
        dashboard: Answers the requests.
        port: The port, or 0 for a free one.

    Raises:
        OSError: If the port is not available.
    """

    daemon_threads = True
    allow_reuse_address = sys.platform != "win32"  # On Windows, this would let another process take the port.
    request_queue_size = 64

    def __init__(self, dashboard: Dashboard, port: int) -> None:
        self.dashboard = dashboard
        self._pending = PendingConnections(MAX_PENDING, _shut_down)
        self._lock = threading.Lock()
        super().__init__((LOOPBACK, port), _Handler)

    @property
    def origin(self) -> str:
        """The server's address, without the token."""
        return f"http://{LOOPBACK}:{self.server_address[1]}"

    def end_pending(self, connection: socket.socket) -> None:
        """Exempt a connection whose request has arrived from the limits. Without the token, it is answered at once."""
        with self._lock:
            self._pending.discard(connection)

    @override
    def process_request(self, request: Any, client_address: Any) -> None:
        with self._lock:
            self._pending.add(request, client_address[0], time.monotonic())
        super().process_request(request, client_address)

    @override
    def service_actions(self) -> None:
        with self._lock:
            self._pending.close_older(time.monotonic() - REQUEST_SECONDS)

    @override
    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), ConnectionError):  # The page cancels its requests when the user leaves it.
            super().handle_error(request, client_address)


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):  # Its thread has closed it.
        connection.shutdown(socket.SHUT_RDWR)


class _Handler(BaseHTTPRequestHandler):
    """Handles GET. The base class refuses every other method."""

    server: DashboardServer
    timeout = REQUEST_SECONDS

    def do_GET(self) -> None:
        self.server.end_pending(self.connection)
        headers = {name.lower(): value for name, value in self.headers.items()}
        response = self.server.dashboard.respond(self.path, headers)
        self.send_response(response.status)
        self.send_header("Content-Type", response.content_type)
        self.send_header("Content-Length", str(len(response.body)))
        self.end_headers()
        self.wfile.write(response.body)

    @override
    def end_headers(self) -> None:
        for name, value in SECURITY_HEADERS.items():
            self.send_header(name, value)
        super().end_headers()

    @override
    def log_message(self, format: str, *args: Any) -> None:
        """Print nothing, because the page makes a request every second."""
