"""An S3 bucket and an STS token service on loopback, with the passing errors that the real services document.

`harness.s3_server` is a real server, but it never throttles, cuts a transfer or refuses a token.
"""

from __future__ import annotations

import mmap
import re
import ssl
import threading
import time
import uuid
from collections import Counter
from dataclasses import dataclass
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape, unescape

from dev.cluster.certificates import Authority, CertificateIdentity

TOKEN_ERRORS = {"Throttling": 400, "IDPCommunicationError": 400, "InvalidIdentityToken": 400, "ServiceUnavailable": 503}
BUCKET_ERRORS = {
    "SlowDown": 503,
    "InternalError": 500,
    "TooManyRequests": 429,
    "RequestTimeout": 400,
    "AccessDenied": 403,
}
CUT, ERROR_IN_SUCCESS = "Cut", "ErrorInSuccess"
"""A connection that ends in the middle of a transfer, and the status 200 with an error for a completed upload."""
CLOUD_VARIABLES = re.compile(r"aws_|azure_|google_|\w+_proxy$", re.IGNORECASE)
"""The variables that a test must remove, so that its clients know only `FakeBucket.env`."""
_BLOCK_BYTES = 512 * 1024


@dataclass
class Fault:
    """An error that hits the requests which match `pattern`, after `skip` of them.

    It ends after `count` requests and `seconds`, whichever is later. A request is written as "METHOD path?query".
    """

    kind: str
    pattern: str = ""
    skip: int = 0
    count: int = 1
    seconds: float = 0.0
    hits: int = 0
    began_at: float = 0.0

    def hit(self, request: str, *, is_for_token: bool) -> bool:
        """Return whether the request fails."""
        if (self.kind in TOKEN_ERRORS) != is_for_token or not re.search(self.pattern, request):
            return False
        if self.kind == ERROR_IN_SUCCESS and not re.match(r"POST .*uploadId=", request):
            return False
        self.skip -= 1
        if self.skip >= 0:
            return False
        self.began_at = self.began_at or time.monotonic()
        is_hit = self.hits < self.count or time.monotonic() < self.began_at + self.seconds
        self.hits += is_hit
        return is_hit


class FakeBucket:
    """Serves any bucket name from memory. Use it as a context manager.

    Attributes:
        env: The variables with which a client reaches it, using a web identity.
        counts: The numbers of `tokens` and `requests`, the bytes `received` and `sent`, and the most `connections`
            that were downloading at once.
        bytes_per_second: The limit for one download, or 0.
        keeps_folders: Whether a folder outlives its files, as in Azure's hierarchical namespace.
    """

    def __init__(self, folder: Path) -> None:
        self.objects: dict[str, bytes | mmap.mmap] = {}
        self.faults: list[Fault] = []
        self.counts: Counter[str] = Counter()
        self.bytes_per_second = 0.0
        self.keeps_folders = False
        self.lock = threading.Lock()
        self.uploads: dict[str, dict[int, bytes]] = {}
        self.folders: set[str] = set()
        self.downloads = 0
        self._servers = [_Server(self, is_for_tokens) for is_for_tokens in (False, True)]
        Authority(folder).ensure(CertificateIdentity("sts", "sts", ips=("127.0.0.1",)))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(folder / "sts.crt", folder / "sts.key")
        self._servers[1].socket = context.wrap_socket(self._servers[1].socket, server_side=True)
        (folder / "token").write_text("dummy")
        bucket, tokens = (f"127.0.0.1:{server.server_port}" for server in self._servers)
        self.env = {
            "AWS_ENDPOINT_URL": f"http://{bucket}",
            "AWS_METADATA_ENDPOINT": f"http://{bucket}",
            "AWS_ENDPOINT_URL_STS": f"https://{tokens}",
            "AWS_CA_BUNDLE": str(folder / "ca.crt"),
            "AWS_WEB_IDENTITY_TOKEN_FILE": str(folder / "token"),
            "AWS_ROLE_ARN": "arn:aws:iam::0:role/dummy",
            "AWS_REGION": "us-east-1",
        }

    def __enter__(self) -> FakeBucket:
        for server in self._servers:
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        for server in self._servers:
            server.shutdown()
            server.server_close()


class _Server(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, bucket: FakeBucket, is_for_tokens: bool) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.bucket, self.is_for_tokens = bucket, is_for_tokens

    def handle_error(self, *_: object) -> None:
        """Ignore clients that have gone."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def answer(self):
        bucket, is_for_token = self.server.bucket, self.server.is_for_tokens
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        url = urlsplit(self.path)
        key, query = unquote(url.path).split("/", 2)[2:], dict(parse_qsl(url.query, keep_blank_values=True))
        key = "".join(key)
        with bucket.lock:
            bucket.counts.update({"tokens" if is_for_token else "requests": 1, "received": len(body)})
            hits = (f.kind for f in bucket.faults if f.hit(f"{self.command} {self.path}", is_for_token=is_for_token))
            fault = next(hits, None)
        if fault == CUT and not (self.command == "GET" and key in bucket.objects):
            self.close_connection = True
        elif fault not in (None, CUT):
            status = (TOKEN_ERRORS | BUCKET_ERRORS).get(fault, 200)
            self.send_error_code(status, "InternalError" if fault == ERROR_IN_SUCCESS else fault)
        elif is_for_token:
            self.send_token()
        elif self.command in ("GET", "HEAD") and key:
            self.send_object(key, is_cut=fault == CUT)
        else:
            with bucket.lock:
                response = self.list_objects(query) if self.command == "GET" else self.change(key, query, body)
            self.send_text(*response)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = answer

    def send_head(self, status, size, headers=None):
        self.send_response(status)
        for name, value in {"Content-Length": size, "ETag": '"tag"', **(headers or {})}.items():
            self.send_header(name, str(value))
        self.end_headers()

    def send_text(self, status, text):
        self.send_head(status, len(data := text.encode()))
        if self.command != "HEAD":
            self.wfile.write(data)

    def send_error_code(self, status, code):
        self.send_text(status, _tag("Error", _tag("Code", code)))

    def send_token(self):
        fields = dict.fromkeys(("AccessKeyId", "SecretAccessKey", "SessionToken"), "dummy")
        fields["Expiration"] = "2100-01-01T00:00:00Z"
        credentials = _tag("Credentials", *(_tag(name, value) for name, value in fields.items()))
        self.send_text(200, _tag("Response", _tag("AssumeRoleWithWebIdentityResult", credentials)))

    def send_object(self, key, *, is_cut):
        bucket = self.server.bucket
        if (data := bucket.objects.get(key)) is None:
            self.send_error_code(404, "NoSuchKey")
            return
        if self.headers.get("If-Match", _make_etag(data)) != _make_etag(data):
            self.send_error_code(412, "PreconditionFailed")
            return
        view, headers = memoryview(data), {"Last-Modified": formatdate(0, usegmt=True), "ETag": _make_etag(data)}
        if match := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "")):
            start = int(match[1])
            view = view[start : int(match[2] or len(data)) + 1]
            headers["Content-Range"] = f"bytes {start}-{start + len(view) - 1}/{len(data)}"
        self.send_head(206 if match else 200, len(view), headers)
        if self.command == "HEAD":
            return
        self.close_connection = is_cut
        with bucket.lock:
            bucket.downloads += 1
            bucket.counts["connections"] = max(bucket.counts["connections"], bucket.downloads)
        try:
            self.send_at_limit(view[: len(view) // 2] if is_cut else view)
        finally:
            with bucket.lock:
                bucket.downloads -= 1

    def send_at_limit(self, view):
        bucket, began = self.server.bucket, time.monotonic()
        for start in range(0, len(view), _BLOCK_BYTES):
            block = view[start : start + _BLOCK_BYTES]
            if bucket.bytes_per_second:
                time.sleep(max(0.0, began + (start + len(block)) / bucket.bytes_per_second - time.monotonic()))
            with bucket.lock:
                bucket.counts["sent"] += len(block)
            self.wfile.write(block)

    def list_objects(self, query):
        bucket, prefix = self.server.bucket, query.get("prefix", "")
        files, folders = [], set()
        for key in sorted({*bucket.objects, *(bucket.folders if bucket.keeps_folders else ())}):
            first, slash, _ = key.removeprefix(prefix).partition("/")
            if key.startswith(prefix) and slash and query.get("delimiter"):
                folders.add(_tag("CommonPrefixes", _tag("Prefix", escape(f"{prefix}{first}/"))))
            elif key.startswith(prefix) and key in bucket.objects:
                fields = {"Key": escape(key), "Size": len(bucket.objects[key]), "LastModified": "1970-01-01T00:00:00Z"}
                fields["ETag"] = _make_etag(bucket.objects[key])
                files.append(_tag("Contents", *(_tag(name, value) for name, value in fields.items())))
        return 200, _tag("ListBucketResult", *files, *sorted(folders))

    def change(self, key, query, body):
        bucket = self.server.bucket
        if "uploads" in query:
            bucket.uploads[name := uuid.uuid4().hex] = {}
            return 200, _tag("Result", _tag("UploadId", name))
        if "uploadId" in query:
            if (parts := bucket.uploads.get(query["uploadId"])) is None:
                return 404, _tag("Error", _tag("Code", "NoSuchUpload"))
            if "partNumber" in query:
                parts[int(query["partNumber"])] = body
                return 200, ""
            del bucket.uploads[query["uploadId"]]
            body = b"".join(part for _, part in sorted(parts.items()))
        elif "delete" in query:
            keys = re.findall(r"<Key>(.*?)</Key>", body.decode())
            for each in keys:
                bucket.objects.pop(unescape(each), None)
            return 200, _tag("DeleteResult", *(_tag("Deleted", _tag("Key", each)) for each in keys))
        if self.command == "DELETE":
            return 204, ""
        if "If-None-Match" in self.headers and key in bucket.objects:
            return 412, ""
        bucket.objects[key] = body
        bucket.folders.add(f"{key.rpartition('/')[0]}/")
        return 200, _tag("Result", _tag("ETag", "tag")) if "uploadId" in query else ""


def _make_etag(data):
    return f'"v{hash(data)}"'  # Python caches the hash of bytes, and that of a mapping is its identity.


def _tag(name, *contents):
    return f"<{name}>{''.join(map(str, contents))}</{name}>"
