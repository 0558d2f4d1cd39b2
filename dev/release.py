"""Check that all parts of the project have the same version, and build the files of a release (`make dist`)."""

from __future__ import annotations

import argparse
import hashlib
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Mapping
from pathlib import Path

import yaml

from dev.cluster import toolchain
from dev.cluster.command import ClusterError
from dev.cluster.paths import REPOSITORY, current_paths
from dev.cluster.versions import HELM

CHART = Path("helm/disttrain")
_VERSION = re.compile(r"\d+\.\d+\.\d+")
"""Python and Helm spell pre-releases differently, so only final versions can agree."""
_REGISTRY = re.compile(r"[a-z0-9.-]+(:\d+)?(/[a-z0-9._-]+)+")


class ReleaseError(Exception):
    """The checkout or a setting is not ready for a release."""


def read_versions(root: Path) -> dict[str, str]:
    """Return each version that a checkout states, by its location."""
    chart = yaml.safe_load((root / CHART / "Chart.yaml").read_text())
    packages = tomllib.loads((root / "uv.lock").read_text())["package"]
    return {
        "pyproject.toml": tomllib.loads((root / "pyproject.toml").read_text())["project"]["version"],
        "uv.lock": next(package["version"] for package in packages if package["name"] == "disttrain"),
        "version in Chart.yaml": str(chart["version"]),
        "appVersion in Chart.yaml": str(chart["appVersion"]),
    }


def check_versions(versions: Mapping[str, str], tag: str = "") -> str:
    """Return the common version.

    Raises:
        ReleaseError: The versions differ from each other or from the tag, or are not of the form 1.2.3.
    """
    if len(set(versions.values())) > 1:
        listed = ", ".join(f"{location} is {version}" for location, version in versions.items())
        raise ReleaseError(f"the versions differ: {listed}. Set them to the same value, and run `make lock`.")
    version = next(iter(versions.values()))
    if not _VERSION.fullmatch(version):
        raise ReleaseError(f"the version is {version}, but the wheel and the chart share only the form 1.2.3.")
    if tag and tag != f"v{version}":
        raise ReleaseError(f"the tag is {tag}, but the version is {version}. Tag it v{version}, or change the version.")
    return version


def extract_notes(changelog: str, version: str) -> str:
    """Return the changelog's section for a version.

    Raises:
        ReleaseError: The section is missing or empty.
    """
    section = re.search(rf"^## \[?{re.escape(version)}\]?(?: [^\n]*)?\n(.*?)(?=^## |\Z)", changelog, re.M | re.S)
    if section is None or not section[1].strip():
        raise ReleaseError(f'CHANGELOG.md has no entries for {version}. Rename "## Unreleased" to "## {version}".')
    return section[1].strip() + "\n"


def check_registry(registry: str) -> None:
    """Raise ReleaseError unless `registry` is a host and a path."""
    if not _REGISTRY.fullmatch(registry):
        raise ReleaseError(
            f"IMAGE_REGISTRY is {registry!r}. Set it to a host and a path in lower case, such as "
            "registry.example.com/disttrain. For the release workflow, it is a repository variable."
        )


def set_chart_registry(values: str, registry: str) -> str:
    """Return the text of values.yaml with the operator image of `registry`. The chart derives the trainer's from it.

    Raises:
        ReleaseError: The registry is invalid, or values.yaml lacks the value.
    """
    check_registry(registry)
    values, count = re.subn(r"^(image:\n  repository: )\S+", rf"\g<1>{registry}/operator", values, flags=re.M)
    if count != 1:
        raise ReleaseError("image.repository was not found in values.yaml. Make it the first key of image.")
    return values


def build_wheel(output: Path) -> Path:
    """Build the wheel in a directory that has no other wheel, and return its path."""
    uv = Path(sys.executable).with_name("uv")
    subprocess.run([uv, "build", "--quiet", "--wheel", "--out-dir", output, REPOSITORY], check=True)
    (wheel,) = output.glob("*.whl")
    return wheel


def package_chart(helm: Path, output: Path, registry: str, version: str) -> Path:
    """Package the chart with the images of `registry` as its defaults, and return the archive's path."""
    with tempfile.TemporaryDirectory() as scratch:
        chart = shutil.copytree(REPOSITORY / CHART, Path(scratch, CHART.name))
        (chart / "templates/unpublished.yaml").unlink()
        values = chart / "values.yaml"
        values.write_text(set_chart_registry(values.read_text(), registry))
        subprocess.run([helm, "lint", "--strict", "--quiet", chart], check=True)
        subprocess.run([helm, "package", chart, "--destination", output], check=True)
    return output / f"{CHART.name}-{version}.tgz"


def build_release(output: Path, registry: str, tag: str) -> None:
    """Replace `output` with the wheel, the chart, their checksums and, for a tag, the release notes."""
    version = check_versions(read_versions(REPOSITORY), tag)
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir()
    if tag:
        (output / "notes.md").write_text(extract_notes((REPOSITORY / "CHANGELOG.md").read_text(), version))
    paths = current_paths()
    if not (paths.bin / HELM.name).exists():
        toolchain.find_or_ensure(paths, (HELM,))
    files = package_chart(paths.bin / HELM.name, output, registry, version), build_wheel(output)
    lines = (f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files)
    (output / "SHA256SUMS").write_text("".join(lines))


def main() -> None:
    """Run a command, and print expected errors without a traceback."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=("check", "build"))
    parser.add_argument("--tag", default="", help="the Git tag, which must be v followed by the version")
    parser.add_argument("--registry", default="", help="where the images of the release will be pushed")
    arguments = parser.parse_args()
    try:
        if arguments.command == "check":
            check_versions(read_versions(REPOSITORY), arguments.tag)
        else:
            build_release(REPOSITORY / "dist", arguments.registry, arguments.tag)
    except (ReleaseError, ClusterError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
