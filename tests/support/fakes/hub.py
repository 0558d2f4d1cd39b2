"""The part of the Hugging Face Hub's API that a download uses, with the Hub's error codes."""

from __future__ import annotations

import hashlib
import json
import re
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote, unquote, urlsplit

TOKEN = "hf_" + "Tq7" * 11 + "x"
_LFS_BYTES = 1000
_API = re.compile(
    r"/api/(?P<kind>model|dataset)s/(?P<name>[^/]+/[^/]+)(/(?P<action>revision|tree)/(?P<revision>[^/]+))?"
)
_FILE = re.compile(
    r"/(?P<kind>datasets/)?(?P<name>[^/]+/[^/]+)/(?P<action>resolve|blob)/(?P<revision>[^/]+)/(?P<path>.+)"
)


class FakeHub(ThreadingHTTPServer):
    """Serves repositories from memory. Use it as a context manager.

    Attributes:
        env: The variables with which a client reaches it.
        gated: The repositories whose files need `TOKEN`.
        downloads: The number of downloads of each file.
        damaged: The files that are sent with a wrong last byte.
        cuts: How many of the next downloads end in the middle.
    """

    request_queue_size = 128

    def __init__(self, host="127.0.0.1"):
        super().__init__((host, 0), _Handler)
        self.env = {"HF_ENDPOINT": f"http://{host}:{self.server_port}"}
        self.revisions, self.gated, self.damaged, self.downloads, self.cuts = {}, set(), set(), Counter(), 0

    def commit(self, name, files):
        """Move the branch main of a repository such as `team/model` or `datasets/team/text`, and return the commit."""
        commit = hashlib.sha1(repr(sorted((path, hash(data)) for path, data in files.items())).encode()).hexdigest()
        self.revisions.setdefault(name, {}).update(dict.fromkeys(("main", commit), (commit, files)))
        return commit

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def answer(self):
        hub, path = self.server, urlsplit(self.path).path
        if (request := _API.fullmatch(path) or _FILE.fullmatch(path)) is None:
            return self.send(404)
        name = ("datasets/" if (request["kind"] or "").startswith("dataset") else "") + request["name"]
        if name not in hub.revisions:
            return self.send(401)
        if (found := hub.revisions[name].get(request["revision"] or "main")) is None:
            return self.send(404, headers={"X-Error-Code": "RevisionNotFound"})
        commit, files = found
        if request["action"] == "tree":
            return self.send(200, json.dumps([_describe(*file) for file in files.items()]).encode())
        if request["action"] not in ("resolve", "blob"):
            return self.send(200, json.dumps({"id": request["name"], "sha": commit}).encode())
        if name in hub.gated and self.headers.get("Authorization") != f"Bearer {TOKEN}":
            return self.send(401, headers={"X-Error-Code": "GatedRepo"})
        file = unquote(request["path"])
        if request["action"] == "resolve" and len(files[file]) > _LFS_BYTES:
            return self.send(302, headers={"Location": f"/{name}/blob/{commit}/{quote(file)}"})
        return self.send_file(file, files[file][:-1] + b"?" if file in hub.damaged else files[file])

    do_GET = do_HEAD = answer

    def send_file(self, name, data):
        hub, is_cut = self.server, self.command == "GET" and self.server.cuts > 0
        hub.downloads[name] += self.command == "GET"
        hub.cuts -= is_cut
        match = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        self.send(206 if match else 200, data[int(match[1]) : int(match[2]) + 1] if match else data, is_cut=is_cut)

    def send(self, status, data=b"", headers=None, *, is_cut=False):
        self.send_response(status)
        for name, value in {"Content-Length": len(data), **(headers or {})}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.close_connection = is_cut
        if self.command != "HEAD":
            self.wfile.write(data[: len(data) // 2] if is_cut else data)


def _describe(path, data):
    entry = {
        "type": "file",
        "path": path,
        "size": len(data),
        "oid": hashlib.sha1(b"blob %d\0" % len(data) + data).hexdigest(),
    }
    if len(data) > _LFS_BYTES:
        entry |= {
            "oid": "0" * 40,
            "lfs": {"oid": hashlib.sha256(data).hexdigest(), "size": len(data), "pointerSize": 130},
        }
    return entry
