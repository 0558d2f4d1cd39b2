"""Loads the agent server's TLS certificate, and reloads it when cert-manager or a changed Secret renews the files."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import ssl
from collections.abc import Callable
from pathlib import Path

logger = logging.getLogger(__name__)

REFRESH_SECONDS = 60.0
"""The kubelet itself needs about a minute to update a mounted Secret."""


class Certificates:
    """The TLS context and CA from tls.crt, tls.key and ca.crt in a directory.

    The constructor raises OSError, which includes ssl.SSLError, if a file is missing or invalid.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        self.context.minimum_version = ssl.TLSVersion.TLSv1_2
        self.ca = ""
        """The CA certificate in PEM format, which is passed to worker pods."""
        self._loaded_mtimes = self._read_mtimes()
        self._load()
        self.secret_key = hashlib.sha256((directory / "tls.key").read_bytes()).digest()
        """The key from which the secrets of jobs are derived. It stays the same, because a group may be forming."""

    def refresh(self) -> bool:
        """Reload the files if they have changed and are valid, and return whether that happened.

        Open connections stay.
        """
        try:
            mtimes = self._read_mtimes()
            if mtimes == self._loaded_mtimes:
                return False
            self._load()
        except OSError as error:  # The rotation may be incomplete. The next refresh tries again.
            logger.warning("cannot load the new certificate in %s: %s", self._directory, error)
            return False
        self._loaded_mtimes = mtimes
        logger.info("new certificate loaded from %s", self._directory)
        return True

    async def run(self, on_change: Callable[[], None]) -> None:
        """Call `refresh` periodically until cancelled, and `on_change` after each reload."""
        while True:
            await asyncio.sleep(REFRESH_SECONDS)
            if self.refresh():
                on_change()

    def _load(self) -> None:
        ca = (self._directory / "ca.crt").read_text()
        self.context.load_cert_chain(self._directory / "tls.crt", self._directory / "tls.key")
        self.ca = ca

    def _read_mtimes(self) -> tuple[int, ...]:
        return tuple((self._directory / name).stat().st_mtime_ns for name in ("tls.crt", "tls.key", "ca.crt"))
