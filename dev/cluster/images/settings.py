"""Passes the machine's package settings (index, proxy and certificates) to image builds.

They reach the build as secrets and temporary mounts, so they are never stored in an image, its history or the
repository.
"""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from dev.cluster.command import run

CERTIFICATES = "/run/secrets/certificates"
FIND_LINKS = "/run/disttrain/find-links"
# Maps pip settings to uv's variables. Other pip settings are passed only to pip.
UV_NAMES = {
    "index-url": "UV_DEFAULT_INDEX",
    "extra-index-url": "UV_INDEX",
    "find-links": "UV_FIND_LINKS",
    "trusted-host": "UV_INSECURE_HOST",
    "timeout": "UV_HTTP_TIMEOUT",
    "default-timeout": "UV_HTTP_TIMEOUT",
}
CERTIFICATE_VARIABLES = ("SSL_CERT_FILE", "PIP_CERT", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE")
FORWARDED_VARIABLES = (
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "CONDA_CHANNEL_ALIAS",
)


@dataclass(frozen=True, slots=True)
class PackageSettings:
    """The package settings for a build."""

    variables: tuple[tuple[str, str], ...]
    certificates: Path | None
    find_links: Path | None  # A local directory of wheels.

    def shell(self) -> str:
        """Return the `packages` secret, a shell file that exports the variables."""
        return "".join(f"export {name}={shlex.quote(value)}\n" for name, value in self.variables)


def pip_settings(listing: str) -> dict[str, str]:
    """Parse the output of `pip config list`. Environment variables override configuration files."""
    values: dict[str, str] = {}
    lines = [text for text in listing.splitlines() if "=" in text]
    for text in sorted(lines, key=lambda text: text.startswith(":env:")):
        key, _, value = text.partition("=")
        values[key.rpartition(".")[2]] = value.strip().strip("'\"")
    return values


def derive(
    pip: Mapping[str, str], env: Mapping[str, str], is_folder: Mapping[str, bool], *, can_mount: bool = True
) -> PackageSettings:
    """Convert pip's settings and the environment to build settings.

    Args:
        pip: The result of `pip_settings`.
        env: The environment variables.
        is_folder: Whether each find-links value is a local directory.
        can_mount: Whether the builder can mount such a directory. buildah can, and `docker build` cannot.
    """
    variables: dict[str, str] = {}
    find_links: Path | None = None
    for name, value in pip.items():
        if name == "cert":
            continue
        if name == "find-links" and is_folder.get(value):
            if not can_mount:
                continue
            find_links = Path(value)
            value = FIND_LINKS
        variables["PIP_" + name.upper().replace("-", "_")] = value
        if name in UV_NAMES:
            variables[UV_NAMES[name]] = value
    variables |= {name: value for name, value in env.items() if name.startswith("UV_") and name in UV_NAMES.values()}
    variables |= {name: env[name] for name in FORWARDED_VARIABLES if name in env}
    chosen = pip.get("cert") or next((env[name] for name in CERTIFICATE_VARIABLES if env.get(name)), None)
    certificates = Path(chosen) if chosen else None
    if certificates:
        variables |= {"SSL_CERT_FILE": CERTIFICATES, "PIP_CERT": CERTIFICATES}
    return PackageSettings(tuple(sorted(variables.items())), certificates, find_links)


def read_machine_settings(env: Mapping[str, str], *, can_mount: bool) -> PackageSettings:
    """Return the build settings for this machine's pip configuration and environment."""
    # The virtual environment may have no pip, but then the interpreter from which it was created has one.
    listings = (
        run([python, "-m", "pip", "config", "list"], check=False)
        for python in (sys.executable, os.path.realpath(sys.executable))
    )
    listing = next(filter(None, listings), "")
    settings = pip_settings(listing)
    links = settings.get("find-links", "")
    return derive(settings, env, {links: Path(links).is_dir()} if links else {}, can_mount=can_mount)


def apt_configuration() -> str:
    """Return the machine's apt proxy and certificate settings as an apt.conf, which may be empty."""
    if not shutil.which("apt-config"):
        return ""
    wanted = ("Acquire::http", "Acquire::https", "Acquire::Retries")
    lines = run(["apt-config", "dump"]).splitlines()
    return "".join(f"{text}\n" for text in lines if text.startswith(wanted) and not text.endswith('"";'))
