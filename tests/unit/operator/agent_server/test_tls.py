"""Tests the loading and reloading of the agent server's certificate."""

from __future__ import annotations

import os
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from disttrain_operator.agent_server.tls import Certificates


def write_certificate(directory: Path, name: str) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    now = datetime(2030, 1, 1, tzinfo=UTC)
    made = (
        x509.CertificateBuilder().subject_name(subject).issuer_name(subject).public_key(key.public_key())
        .serial_number(x509.random_serial_number()).not_valid_before(now).not_valid_after(now + timedelta(days=1))
        .sign(key, hashes.SHA256())
    )  # fmt: skip
    pem = made.public_bytes(serialization.Encoding.PEM)
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    for file, content in {"tls.crt": pem, "ca.crt": pem, "tls.key": private}.items():
        (directory / file).write_bytes(content)


def backdate(directory: Path) -> None:
    """Backdate the files, because modification times can be as coarse as the kernel's tick."""
    for file in directory.iterdir():
        os.utime(file, ns=(1, 1))


def test_renewed_certificate_is_loaded(tmp_path: Path) -> None:
    write_certificate(tmp_path, "old")
    backdate(tmp_path)
    found = Certificates(tmp_path)
    before = found.ca
    assert not found.refresh()
    write_certificate(tmp_path, "new")
    assert found.refresh() and found.ca != before


def test_incomplete_renewal_is_ignored(tmp_path: Path) -> None:
    write_certificate(tmp_path, "old")
    backdate(tmp_path)
    found = Certificates(tmp_path)
    (tmp_path / "tls.key").write_text("not yet")
    assert not found.refresh()
    write_certificate(tmp_path, "new")
    assert found.refresh()


def test_missing_or_invalid_certificate_raises(tmp_path: Path) -> None:
    with pytest.raises(OSError):
        Certificates(tmp_path)
    write_certificate(tmp_path, "x")
    (tmp_path / "tls.crt").write_text("junk")
    with pytest.raises(ssl.SSLError):
        Certificates(tmp_path)
