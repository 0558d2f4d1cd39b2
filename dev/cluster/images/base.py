"""Builds the base image without a registry, by bootstrapping Debian under the name in the Dockerfile's FROM."""

from __future__ import annotations

from pathlib import Path

from dev.cluster.command import ClusterError, run, stream
from dev.cluster.progress import step

# The same settings as Debian's slim images: no documentation or translations, and no fsync for each unpacked file.
EXCLUDED = ("/usr/share/doc/*", "/usr/share/man/*", "/usr/share/info/*", "/usr/share/locale/*")
# A hook applies them at the end. As --dpkgopt they would send every package through a slow filter.
_SLIM = "; ".join(
    f'rm -rf "$1"{pattern}; echo "path-exclude={pattern}" >> "$1"/etc/dpkg/dpkg.cfg.d/slim' for pattern in EXCLUDED
)
# The Dockerfile would install most of these in its first stage, after fetching the package lists a second time.
PACKAGES = ("passwd", "tzdata", "python3", "python3-distutils", "python3-pip-whl", "ca-certificates")
OPTIONS = (
    f"--include={','.join(PACKAGES)}",
    f"--customize-hook={_SLIM}",
    "--dpkgopt=force-unsafe-io",
    '--aptopt=Acquire::Languages "none"',
)
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
NETWORK_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def parse_suite(image: str) -> str:
    """Return the Debian suite of an image name, such as `bookworm` for `debian:bookworm-slim`."""
    repository, _, tag = image.rpartition(":")
    if repository.rpartition("/")[2] != "debian" or not tag:
        raise ClusterError(
            f"the base image {image} cannot be built here: without Docker, BASE_IMAGE must have the form "
            "debian:SUITE-slim, so that mmdebstrap can build it"
        )
    return tag.removesuffix("-slim")


def find_mirror(listing: str, suite: str) -> str | None:
    """Return the machine's Debian mirror for a suite, from the output of `apt-get indextargets`."""
    for text in listing.splitlines():
        address, _, codename = text.rpartition(" ")
        if codename == suite:
            return address
    return None


def make(buildah: list[str], image: str, scratch: Path) -> None:
    """Bootstrap the suite and commit it as an image."""
    suite = parse_suite(image)
    archive = scratch / "base-image.tar"
    listing = run(
        ["apt-get", "indextargets", "--format", "$(REPO_URI) $(CODENAME)", "Created-By: Packages"], check=False
    )
    mirror = find_mirror(listing, suite)
    sources = [f"deb {mirror} {name} main" for name in (suite, f"{suite}-updates")] if mirror else []
    with step(f"base image: Debian {suite}") as current:
        argv = ["mmdebstrap", "--variant=apt", f"--keyring={KEYRING}", *OPTIONS, suite, str(archive), *sources]
        stream(argv, lambda text: setattr(current, "note", text.removeprefix("I: ")), env={"TMPDIR": str(scratch)})
        current.note = "committing"
        _commit(buildah, archive, image)
        archive.unlink()
        current.note = image


def _commit(buildah: list[str], archive: Path, image: str) -> None:
    container = run([*buildah, "from", "scratch"]).strip()
    try:
        run([*buildah, "add", "--quiet", container, str(archive), "/"])
        run([*buildah, "config", "--cmd", "bash", "--env", NETWORK_PATH, container])
        run([*buildah, "commit", "--quiet", container, image])
    finally:
        run([*buildah, "rm", container], check=False)
