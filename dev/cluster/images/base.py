"""Provides the base image of the Dockerfile: pulls it, or bootstraps Debian under its name if no registry answers."""

from __future__ import annotations

import http.client
import ssl
import urllib.error
import urllib.request
from pathlib import Path

from dev.cluster.command import ClusterError, run
from dev.cluster.download import run_download
from dev.cluster.progress import print_line, step

# The same settings as Debian's slim images: no documentation or translations, and no fsync for each unpacked file.
EXCLUDED = ("/usr/share/doc/*", "/usr/share/man/*", "/usr/share/info/*", "/usr/share/locale/*")
# A hook applies them at the end. As --dpkgopt they would send every package through a slow filter.
_SLIM = "; ".join(
    f'rm -rf "$1"{pattern}; echo "path-exclude={pattern}" >> "$1"/etc/dpkg/dpkg.cfg.d/slim' for pattern in EXCLUDED
)
# The Dockerfile would install most of these in its first stage, after fetching the package lists a second time.
PACKAGES = ("passwd", "tzdata", "python3", "python3-distutils", "python3-pip-whl", "ca-certificates", "busybox-static")
OPTIONS = (
    f"--include={','.join(PACKAGES)}",
    f"--customize-hook={_SLIM}",
    "--dpkgopt=force-unsafe-io",
    '--aptopt=Acquire::Languages "none"',
)
# Without this hook, bookworm installs 50 MB of Perl only to move /bin and /lib into /usr.
MERGED_USR_HOOK = Path("/usr/share/mmdebstrap/hooks/merged-usr")
# dpkg syncs its database after every package, which is free in memory. The mount ends with the command.
IN_MEMORY = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs tmpfs "$TMPDIR" && exec "$@"', "sh")
REGISTRY_TIMEOUT_SECONDS = 1.5
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
NETWORK_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def provide(buildah: list[str], image: str, scratch: Path) -> None:
    """Put the image into buildah's storage. `scratch` is a directory for temporary files."""
    if is_reachable(parse_registry(image)):
        try:
            with step(f"base image: pulling {image}"):
                run_download([*buildah, "pull", "--quiet", image], env={"TMPDIR": str(scratch)})
            return
        except ClusterError as error:  # For example, the registry limits the rate of anonymous pulls.
            print_line(f"    {str(error).splitlines()[-1].strip()}")
    _bootstrap(buildah, image, scratch)


def parse_registry(image: str) -> str:
    """Return the address of the registry that has an image."""
    first, slash, _ = image.partition("/")
    is_host = slash and ("." in first or ":" in first or first == "localhost")
    return first if is_host and first != "docker.io" else "registry-1.docker.io"


def is_reachable(registry: str) -> bool:
    """Return whether a registry answers at once. buildah would wait and retry for much longer."""
    try:
        urllib.request.urlopen(f"https://{registry}/v2/", timeout=REGISTRY_TIMEOUT_SECONDS).close()
    except urllib.error.HTTPError as error:
        return error.code == http.HTTPStatus.UNAUTHORIZED  # Even an anonymous pull needs a token.
    except urllib.error.URLError as error:
        return isinstance(error.reason, ssl.SSLError)  # buildah may be set up for this certificate or for plain HTTP.
    except OSError, http.client.HTTPException:
        return False
    return True


def parse_suite(image: str) -> str:
    """Return the Debian suite of an image name, such as `bookworm` for `debian:bookworm-slim`."""
    repository, _, tag = image.rpartition(":")
    if repository.rpartition("/")[2] != "debian" or not tag:
        raise ClusterError(
            f"the base image {image} cannot be pulled or built: check the connection to its registry, or give "
            "BASE_IMAGE the form debian:SUITE-slim, so that mmdebstrap can build it"
        )
    return tag.removesuffix("-slim")


def find_mirror(listing: str, suite: str) -> str | None:
    """Return the machine's Debian mirror for a suite, from the output of `apt-get indextargets`."""
    for text in listing.splitlines():
        address, _, codename = text.rpartition(" ")
        if codename == suite:
            return address
    return None


def _bootstrap(buildah: list[str], image: str, scratch: Path) -> None:
    """Bootstrap the suite and commit it as an image."""
    suite = parse_suite(image)
    archive = scratch / "base-image.tar"
    listing = run(
        ["apt-get", "indextargets", "--format", "$(REPO_URI) $(CODENAME)", "Created-By: Packages"], check=False
    )
    mirror = find_mirror(listing, suite)
    sources = [f"deb {mirror} {name} main" for name in (suite, f"{suite}-updates")] if mirror else []
    hooks = [f"--hook-dir={MERGED_USR_HOOK}"] if suite == "bookworm" and MERGED_USR_HOOK.is_dir() else []
    root = scratch / "base-image"
    root.mkdir()
    with step(f"base image: Debian {suite}") as current:
        argv = [*IN_MEMORY, "mmdebstrap", "--variant=apt", f"--keyring={KEYRING}", *OPTIONS, *hooks, suite,
                str(archive), *sources]  # fmt: skip
        run_download(argv, lambda text: setattr(current, "note", text.removeprefix("I: ")), env={"TMPDIR": str(root)})
        current.note = "committing"
        _commit(buildah, archive, image)
        archive.unlink()
        current.note = image


def _commit(buildah: list[str], archive: Path, image: str) -> None:
    container = run([*buildah, "from", "scratch"]).strip()
    try:
        run([*buildah, "add", "--quiet", container, str(archive), "/"])
        run([*buildah, "config", "--cmd", "bash", "--env", NETWORK_PATH, container])
        run([*buildah, "commit", "--quiet", container, image], env={"TMPDIR": str(archive.parent)})
    finally:
        run([*buildah, "rm", container], check=False)
