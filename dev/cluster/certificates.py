"""Generates the certificates and kubeconfigs of the local cluster. Each new cluster gets its own authority."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dev.cluster import addresses
from dev.cluster.addresses import NodeNet
from dev.cluster.render import kubeconfig

# No development cluster runs for a year. Certificates are backdated by a day to allow for clock skew.
LIFETIME = timedelta(days=365)
CLOCK_SKEW = timedelta(days=1)
MASTERS = "system:masters"


@dataclass(frozen=True, slots=True)
class CertificateIdentity:
    """The subject of a certificate, and the host names and addresses that it may serve."""

    file: str
    user: str
    group: str = ""
    names: tuple[str, ...] = field(default=())
    ips: tuple[str, ...] = field(default=())


API_SERVER = CertificateIdentity(
    "apiserver",
    "kube-apiserver",
    names=("localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc",
           "kubernetes.default.svc.cluster.local"),
    ips=("127.0.0.1", addresses.CONTROL_PLANE, addresses.API_SERVICE),
)  # fmt: skip
ADMIN = CertificateIdentity("admin", "disttrain-admin", MASTERS)
CONTROL_PLANE = (
    API_SERVER,
    ADMIN,
    CertificateIdentity("apiserver-kubelet", "kube-apiserver-kubelet", MASTERS),
    CertificateIdentity("controller-manager", "system:kube-controller-manager"),
    CertificateIdentity("scheduler", "system:kube-scheduler"),
    CertificateIdentity("proxy", "system:kube-proxy"),
)


def node_identity(net: NodeNet) -> CertificateIdentity:
    """Return a kubelet's identity, which is both an API client and the server for logs and exec."""
    return CertificateIdentity(
        net.name, f"system:node:{net.name}", "system:nodes", names=(net.name,), ips=(net.address,)
    )


class Authority:
    """A certificate authority in a directory. It creates only the files that are missing."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        if not (folder / "ca.crt").exists():
            key = _new_key(folder / "ca.key")
            _write(
                folder / "ca.crt",
                _certificate(CertificateIdentity("ca", "disttrain-ca"), key, key, None).public_bytes(_PEM),
            )
        self._key = _read_key(folder / "ca.key")
        self._certificate = x509.load_pem_x509_certificate((folder / "ca.crt").read_bytes())

    def ensure(self, identity: CertificateIdentity) -> None:
        """Create the key, certificate and kubeconfig of an identity."""
        target = self.folder / f"{identity.file}.crt"
        if target.exists():
            return
        key = _new_key(self.folder / f"{identity.file}.key")
        text = kubeconfig(
            server=addresses.API,
            authority=self.folder / "ca.crt",
            certificate=target,
            key=self.folder / f"{identity.file}.key",
        )
        _write(self.folder / f"{identity.file}.kubeconfig", text.encode())
        _write(target, _certificate(identity, key, self._key, self._certificate).public_bytes(_PEM))

    def ensure_service_account_key(self) -> None:
        """Create the key pair that signs and verifies service account tokens."""
        if not (self.folder / "service-accounts.pub").exists():
            key = _new_key(self.folder / "service-accounts.key")
            public = key.public_key().public_bytes(_PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
            _write(self.folder / "service-accounts.pub", public)


_PEM = serialization.Encoding.PEM
_AUTHORITY_KEY_USAGE = x509.KeyUsage(
    digital_signature=True, content_commitment=False, key_encipherment=False, data_encipherment=False,
    key_agreement=False, key_cert_sign=True, crl_sign=False, encipher_only=False, decipher_only=False,
)  # fmt: skip


def _new_key(path: Path) -> ec.EllipticCurvePrivateKey:
    key = ec.generate_private_key(ec.SECP256R1())
    # Kubernetes reads service account keys only in the traditional OpenSSL format.
    _write(path, key.private_bytes(_PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()))
    return key


def _read_key(path: Path) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key


def _write(path: Path, content: bytes) -> None:
    temporary = path.with_name(path.name + ".new")
    temporary.touch(mode=0o600)
    temporary.write_bytes(content)
    temporary.replace(path)


def _certificate(
    identity: CertificateIdentity,
    key: ec.EllipticCurvePrivateKey,
    signer: ec.EllipticCurvePrivateKey,
    issuer: x509.Certificate | None,
) -> x509.Certificate:
    parts = [x509.NameAttribute(NameOID.COMMON_NAME, identity.user)]
    if identity.group:
        parts.insert(0, x509.NameAttribute(NameOID.ORGANIZATION_NAME, identity.group))
    subject = x509.Name(parts)
    now = datetime.now(UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer.subject if issuer else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(now + LIFETIME)
        .add_extension(x509.BasicConstraints(ca=issuer is None, path_length=None), critical=True)
        # Python 3.13 and newer reject a chain without key identifiers, or whose authority has no key usage.
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )
    if issuer is None:
        builder = builder.add_extension(_AUTHORITY_KEY_USAGE, critical=True)
    else:
        usage = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
        builder = builder.add_extension(x509.ExtendedKeyUsage(usage), critical=False)
        alternatives: list[x509.GeneralName] = [x509.DNSName(name) for name in identity.names or (identity.file,)]
        alternatives += [x509.IPAddress(ipaddress.ip_address(ip)) for ip in identity.ips]
        builder = builder.add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
    return builder.sign(signer, hashes.SHA256())
