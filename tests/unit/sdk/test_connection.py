"""Tests the connection to API servers that are busy, have unusual certificates, or sit behind a login or a proxy."""

import datetime
import ipaddress
import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from disttrain.sdk import errors
from disttrain.sdk.connection import BUSY_RETRIES, connect
from disttrain.sdk.transport import Request

CREATE = Request(method="POST", path="/api/v1/namespaces/a/pods", body={})


@pytest.fixture
def serve():
    """Return a function that starts a server. It gives the statuses in a list, and then 200."""
    servers = []

    def start(statuses, tls=None):
        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                self.rfile.read(int(self.headers["Content-Length"]))
                self.send_response(statuses.pop(0) if statuses else 200)
                self.send_header("Retry-After", "3600")
                self.end_headers()

        servers.append(server := HTTPServer(("127.0.0.1", 0), Handler))
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        return f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"

    yield start
    for server in servers:
        server.shutdown()
        server.server_close()


def open_transport(folder, cluster, user=None):
    config = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}],
        "clusters": [{"name": "c", "cluster": cluster}],
        "users": [{"name": "c", "user": user or {"token": "dummy"}}],
    }
    (folder / "config").write_text(json.dumps(config))
    return connect(folder / "config")[0]


def test_busy_server_is_asked_again(tmp_path, serve, monkeypatch):
    waits = []
    monkeypatch.setattr("urllib3.util.retry.time.sleep", waits.append)
    statuses = [429, 503]
    transport = open_transport(tmp_path, {"server": serve(statuses)})
    assert transport.send(CREATE).status == 200 and waits == [30, 30]
    for status, count in ((429, BUSY_RETRIES + 1), (500, 1)):
        statuses += [status] * count
        with pytest.raises(errors.Busy):
            transport.send(CREATE)
        assert not statuses


def make_plugin(script):
    return {"exec": {"apiVersion": "client.authentication.k8s.io/v1", "command": "sh", "args": ["-c", script]}}


def test_failed_login_has_message_of_plugin(tmp_path, serve):
    with pytest.raises(errors.NotAllowed, match="the login with sh has failed: .*session has expired"):
        open_transport(tmp_path, {"server": serve([])}, make_plugin("echo session has expired >&2; exit 1"))


def test_failed_login_is_harmless_beside_certificate(tmp_path, serve):
    create_tls(tmp_path)
    user = make_plugin("exit 1") | {"client-certificate": str(tmp_path / "server"), "client-key": str(tmp_path / "key")}
    assert open_transport(tmp_path, {"server": serve([])}, user).send(CREATE).status == 200


def test_old_token_serves_until_it_is_refused(tmp_path, serve):
    status = {"token": "dummy", "expirationTimestamp": "2000-01-01T00:00:00Z"}
    answer = {"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential", "status": status}
    (file := tmp_path / "answer").write_text(json.dumps(answer))
    transport = open_transport(tmp_path, {"server": serve([200, 401])}, make_plugin(f"cat {file}"))
    file.unlink()
    assert transport.send(CREATE).status == 200
    with pytest.raises(errors.NotAllowed, match="the login with sh has failed"):
        transport.send(CREATE)


def create_tls(folder):
    """Return a server's context and the file of its CA, which has no key identifier."""
    key = ec.generate_private_key(ec.SECP256R1())
    start = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
    address = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    for name, extension in (("ca", x509.BasicConstraints(True, None)), ("server", address)):
        issuer, subject = (x509.Name.from_rfc4514_string(f"CN={each}") for each in ("ca", name))
        builder = x509.CertificateBuilder(issuer, subject, key.public_key(), len(name), start, start.replace(year=2120))
        certificate = builder.add_extension(extension, True).sign(key, hashes.SHA256())
        (folder / name).write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    form = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (folder / "key").write_bytes(key.private_bytes(*form))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server", folder / "key")
    return context, str(folder / "ca")


def test_certificates(tmp_path, serve, monkeypatch):
    from urllib3.util import create_urllib3_context

    def create_strict_context(**options):
        """The default since Python 3.13."""
        return create_urllib3_context(**options, verify_flags=ssl.VERIFY_X509_STRICT)

    for module in ("urllib3.util", "urllib3.connection"):
        monkeypatch.setattr(f"{module}.create_urllib3_context", create_strict_context)
    tls, ca = create_tls(tmp_path)
    server = {"server": serve([], tls)}
    for trust in ({"certificate-authority": ca}, {"insecure-skip-tls-verify": True}):
        assert open_transport(tmp_path, server | trust).send(CREATE).status == 200
    for wrong in ({}, {"certificate-authority": ca, "tls-server-name": "other.invalid"}):
        transport = open_transport(tmp_path, server | wrong)
        with pytest.raises(errors.Unreachable, match="certificate of the API server .* is not trusted"):
            transport.send(CREATE)
        with pytest.raises(errors.Unreachable, match="certificate of the API server .* is not trusted"):
            transport.open_pipe("/exec", ["true"], "trainer")
