"""Make the base image without a registry: bootstrap Debian under the name that the Dockerfile's FROM uses."""

from __future__ import annotations

from pathlib import Path

from dev.cluster.command import Trouble, run, stream
from dev.cluster.progress import step

# The same settings as Debian's slim images: no documentation or translations, and no fsync for each unpacked file.
EXCLUDED = ("/usr/share/doc/*", "/usr/share/man/*", "/usr/share/info/*", "/usr/share/locale/*")
# A hook applies them at the end. As --dpkgopt they would send every package through a slow filter.
_SLIM = "; ".join(
    f'rm -rf "$1"{pattern}; echo "path-exclude={pattern}" >> "$1"/etc/dpkg/dpkg.cfg.d/slim' for pattern in EXCLUDED
)
OPTIONS = (
    f"--customize-hook={_SLIM}",
    "--dpkgopt=force-unsafe-io",
    '--aptopt=Acquire::Languages "none"',
)
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
NETWORK_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def suite_of(image: str) -> str:
    """`docker.io/library/debian:bookworm-slim` → `bookworm`; anything else must come from a registry. Pure."""
    repository, _, tag = image.rpartition(":")
    if repository.rpartition("/")[2] != "debian" or not tag:
        raise Trouble(
            f"the base image {image} cannot be made here: without Docker, BASE_IMAGE must be a debian:SUITE-slim, "
            "which mmdebstrap can build"
        )
    return tag.removesuffix("-slim")


def mirror_of(listing: str, suite: str) -> str | None:
    """The machine's own Debian mirror for the suite, from `apt-get indextargets`. Pure."""
    for text in listing.splitlines():
        address, _, codename = text.rpartition(" ")
        if codename == suite:
            return address
    return None


def make(buildah: list[str], image: str, scratch: Path) -> None:
    """Bootstrap the suite and commit it as an image."""
    suite = suite_of(image)
    archive = scratch / "base-image.tar"
    listing = run(
        ["apt-get", "indextargets", "--format", "$(REPO_URI) $(CODENAME)", "Created-By: Packages"], check=False
    )
    mirror = mirror_of(listing, suite)
    sources = [f"deb {mirror} {name} main" for name in (suite, f"{suite}-updates")] if mirror else []
    with step(f"base image: Debian {suite}") as current:
        argv = ["mmdebstrap", "--variant=minbase", f"--keyring={KEYRING}", *OPTIONS, suite, str(archive), *sources]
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
