"""Tests that outages are distinguished from bugs, using the real exceptions of common libraries."""

from __future__ import annotations

import errno
import os
import tarfile
import urllib.error
from collections.abc import Callable
from email.message import Message
from pathlib import Path

import aiohttp
import botocore.exceptions
import pytest
import requests
import urllib3
from torch._utils import ExceptionWrapper

from disttrain_runtime.errors import classify_failure
from disttrain_runtime.system.outages import classify_external_error, is_read_only_mount_error

URL = "https://data.example.com/shard-500.tar"


def http_error(status: int, reason: str) -> Exception:
    """Return the exception that `requests` raises for this HTTP status."""
    response = requests.Response()
    response.status_code, response.reason, response.url = status, reason, URL
    with pytest.raises(requests.HTTPError) as caught:
        response.raise_for_status()
    return caught.value


def from_s3(code: str, message: str) -> botocore.exceptions.ClientError:
    return botocore.exceptions.ClientError({"Error": {"Code": code, "Message": message}}, "GetObject")


def wrapped(cause: Exception) -> Exception:
    error = RuntimeError("sample 12 could not be read")
    error.__cause__ = cause
    return error


OUTAGES: dict[str, Exception] = {
    "refused": ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused"),
    "reset": ConnectionResetError("the user's own download"),
    "timed out": TimeoutError(),
    "resolver": urllib.error.URLError(OSError(-3, "Temporary failure in name resolution")),
    "urllib 503": urllib.error.HTTPError(URL, 503, "Service Unavailable", Message(), None),
    "requests": requests.ConnectionError("HTTPSConnectionPool(host='data.example.com', port=443)"),
    "requests timeout": requests.exceptions.ReadTimeout("HTTPSConnectionPool(host='data.example.com', port=443)"),
    "requests 502": http_error(502, "Bad Gateway"),
    "requests 429": http_error(429, "Too Many Requests"),
    "urllib3": urllib3.exceptions.ProtocolError("Connection broken"),
    "botocore": botocore.exceptions.EndpointConnectionError(endpoint_url=URL),
    "botocore 503": from_s3("503", "Service Unavailable"),
    "botocore slow down": from_s3("SlowDown", "Please reduce your request rate."),
    "aiohttp": aiohttp.ServerDisconnectedError(),
    "aiohttp payload": aiohttp.ClientPayloadError("Response payload is not completed"),
    "wrapped": wrapped(ConnectionAbortedError("gone")),
}
BUGS: dict[str, Exception] = {
    "key": KeyError("timeout"),
    "shapes": RuntimeError("mat1 and mat2 shapes cannot be multiplied (500x3 and 503x4)"),
    "widths": RuntimeError(
        "The size of tensor a (512) must match the size of tensor b (256) at non-singleton dimension 1"
    ),
    "archive": tarfile.ReadError("unexpected end of data"),
    "path": FileNotFoundError(errno.ENOENT, "No such file or directory", "/data/trian.bin"),
    "rights": PermissionError(errno.EACCES, "Permission denied"),
    "requests 404": http_error(404, "Not Found"),
    "s3 403": from_s3("403", "Forbidden"),
    "a damaged file": OSError("image file is truncated (12 bytes not processed)"),
}


@pytest.mark.parametrize("error", OUTAGES.values(), ids=OUTAGES.keys())
def test_unavailable_dependency_is_outage(error: Exception) -> None:
    assert classify_failure(error).failure_class == "Outage"


@pytest.mark.parametrize("error", BUGS.values(), ids=BUGS.keys())
def test_permanent_error_is_code_error(error: Exception) -> None:
    assert classify_failure(error).failure_class == "CodeError"


@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.ENOSPC])
def test_disk_error_is_storage(number: int) -> None:
    assert classify_failure(OSError(number, os.strerror(number))).failure_class == "Storage"


def raises(error: Exception) -> Callable[[], None]:
    def load() -> None:
        raise error

    return load


@pytest.mark.parametrize(
    ("error", "failure_class"),
    [
        (OSError(errno.EIO, "Input/output error"), "Storage"),
        (from_s3("503", "Service Unavailable"), "Outage"),
        (from_s3("403", "Forbidden"), "CodeError"),
    ],
)
def test_classification_survives_dataloader(error: Exception, failure_class: str) -> None:
    """The loader re-raises it in the rank with the traceback as its message, as a RuntimeError if necessary."""
    try:
        raises(error)()
    except Exception:
        wrapper = ExceptionWrapper(where="in DataLoader worker process 0")
    with pytest.raises(Exception, match="DataLoader worker") as caught:
        wrapper.reraise()
    assert classify_failure(caught.value).failure_class == failure_class


@pytest.mark.parametrize("number", [errno.ECONNRESET, errno.ECONNREFUSED, errno.EPIPE])
@pytest.mark.parametrize("end", ["(pid 25) is killed by signal: Killed. ", "(pid(s) 25) exited unexpectedly"])
def test_socket_of_dead_loader_is_no_outage(number: int, end: str) -> None:
    with pytest.raises(RuntimeError) as caught:
        try:
            raise OSError(number, os.strerror(number))
        finally:
            raise RuntimeError(f"DataLoader worker {end}")
    assert classify_failure(caught.value).failure_class == "CodeError"


MOUNTS = """30 1 0:40 / / ro,relatime - overlay overlay rw
31 30 254:0 /a /data ro,relatime - ext4 /dev/vda rw
32 30 254:0 /b /checkpoints rw,relatime - ext4 /dev/vdb ro
"""


def test_read_only_mount_differs_from_failed_disk(tmp_path: Path) -> None:
    (tmp_path / "mounts").write_text(MOUNTS)
    for path, expected in {"/workspace/runs": True, "/data/x.lock": True, "/checkpoints/mnist/x": False}.items():
        line = f"OSError: [Errno 30] Read-only file system: '{path}'"
        assert is_read_only_mount_error(line, tmp_path / "mounts") is expected, path


@pytest.mark.parametrize(
    "line",
    [
        "curl: (6) Could not resolve host: data.example.com",
        "curl: (22) The requested URL returned error: 503",
        "wget: unable to resolve host address 'data.example.com'",
        "ssh: connect to host data.example.com port 22: Connection refused",
    ],
)
def test_network_error_of_shell_command_is_outage(line: str) -> None:
    assert classify_external_error(line) == "Outage"
