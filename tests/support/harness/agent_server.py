"""Runs an `AgentHub` on a real TLS socket with fake token reviews, and provides a TCP proxy that can freeze."""

from __future__ import annotations

import asyncio
import datetime
import ipaddress
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from dev.ports import allocate_port
from disttrain_operator.agent_server import AgentHub, AgentServer, AgentStatus, PodIdentity

WAIT_SECONDS = 20.0
"""The timeout in seconds for something that must happen. It is generous, so that tests pass on a busy machine."""
HOST = "operator.disttrain.test"
"""A host name that resolves only in tests that fake the DNS lookup."""
_CHUNK_BYTES = 512
"""The read size of a slow proxy, which splits a handshake or a report into several chunks."""


@dataclass(frozen=True)
class Certificates:
    """A self-signed certificate for loopback: `ca` in PEM format, and the file `chain` with its private key."""

    ca: str
    chain: Path

    def server(self) -> ssl.SSLContext:
        """Return a server context."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.chain)
        return context

    def client(self) -> ssl.SSLContext:
        """Return a client context that trusts only this certificate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=self.ca)
        return context


def make_certificates(where: Path, authority: str = "localhost") -> Certificates:
    """Create a certificate for 127.0.0.1, localhost and `HOST` that is valid for a day."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, authority)])
    now = datetime.datetime.now(datetime.UTC)  # noqa: TID251
    hosts = [x509.DNSName("localhost"), x509.DNSName(HOST), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName(hosts), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    ca = certificate.public_bytes(serialization.Encoding.PEM)
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    chain = where / "chain.pem"
    chain.write_bytes(secret + ca)
    return Certificates(ca.decode(), chain)


def pod(name: str) -> PodIdentity:
    """Return the identity for the token `token-of-<name>`."""
    return PodIdentity("team", name, f"uid-of-{name}")


@dataclass
class Rig:
    """A listening hub whose collaborators a test can change at any time.

    Attributes:
        leader: Whether the hub's replica is the leader.
        known: Whether the token for a pod name is accepted.
        broken: Whether token reviews raise an error.
        reviews: The number of token reviews so far.
        changes: The argument of each `on_change` call.
    """

    certificates: Certificates
    leader: bool = True
    known: Callable[[str], bool] = lambda name: True
    broken: bool = False
    reviews: int = 0
    changes: list[PodIdentity] = field(default_factory=list)
    port: int = 0

    def __post_init__(self) -> None:
        self._changed = asyncio.Event()
        self._server: AgentServer | None = None

    async def start(self, port: int = 0) -> None:
        """Start a new, empty hub."""
        self.hub = AgentHub(authenticate=self._review, is_leader=lambda: self.leader, on_change=self._on_change)
        self._server = AgentServer(self.hub, self.certificates.server())
        self.port = await self._server.start("127.0.0.1", port or allocate_port())

    async def stop(self) -> None:
        """Stop the server, as an operator shutdown does."""
        if self._server is not None:
            await self._server.stop()
            self._server = None

    async def restart(self) -> None:
        """Start a new hub on the same port."""
        await self.stop()
        await self.start(self.port)

    def view(self, name: str) -> AgentStatus:
        """Return the hub's status of the named pod's agent."""
        return self.hub.report_of(pod(name).uid)

    async def until(self, predicate: Callable[[], object]) -> None:
        """Wait until a predicate is true."""
        async with asyncio.timeout(WAIT_SECONDS):
            while not predicate():
                self._changed.clear()
                with suppress(TimeoutError):  # Some conditions become true without an `on_change` call.
                    async with asyncio.timeout(0.1):
                        await self._changed.wait()

    async def _review(self, token: str) -> PodIdentity | None:
        self.reviews += 1
        if self.broken:
            raise ConnectionError("the API server is unavailable")
        name = token.removeprefix("token-of-")
        return pod(name) if token.startswith("token-of-") and self.known(name) else None

    def _on_change(self, identity: PodIdentity) -> None:
        self.changes.append(identity)
        self._changed.set()


TO_HUB, TO_AGENT = 0, 1
"""The two directions of a proxy."""


class Proxy:
    """A TCP proxy that can stop forwarding, so that each end sees a silent peer."""

    def __init__(self, target: int, delay: float = 0.0) -> None:
        """Forward to the port `target`. A `delay` makes the link slow: each small chunk takes that many seconds."""
        self._target, self._delay = target, delay
        self._flowing = asyncio.Event(), asyncio.Event()
        self.thaw()
        self._tasks: set[asyncio.Task[None]] = set()
        self.connection_count = 0

    async def start(self) -> int:
        """Start listening and return the port."""
        self._server = await asyncio.start_server(self._connect, "127.0.0.1", 0)
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    def freeze(self, *directions: int) -> None:
        """Stop forwarding in the given directions, or both. No connection is opened or closed meanwhile."""
        for direction in directions or (TO_HUB, TO_AGENT):
            self._flowing[direction].clear()

    def thaw(self) -> None:
        """Resume forwarding, including the buffered data."""
        for direction in self._flowing:
            direction.set()

    async def stop(self) -> None:
        """Close the listener and all connections."""
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connection_count += 1
        with suppress(OSError):
            for direction in self._flowing:
                await direction.wait()
            target_reader, target_writer = await asyncio.open_connection("127.0.0.1", self._target)
            for source, sink, direction in zip(
                (reader, target_reader), (target_writer, writer), self._flowing, strict=True
            ):
                task = asyncio.create_task(self._pump(source, sink, direction))
                self._tasks.add(task)
            return
        writer.close()

    async def _pump(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, direction: asyncio.Event) -> None:
        with suppress(OSError):
            while data := await source.read(_CHUNK_BYTES if self._delay else 65536):
                await asyncio.sleep(self._delay)
                await direction.wait()
                sink.write(data)
                await sink.drain()
        await direction.wait()  # A frozen proxy does not forward the close either.
        sink.close()
