"""Builds the operator and trainer images from the Dockerfile, with Docker or buildah."""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from dev.cluster import prebuilt
from dev.cluster.command import ClusterError, run, stream
from dev.cluster.images import base, inputs, settings, storage
from dev.cluster.images.settings import FIND_LINKS, PackageSettings
from dev.cluster.paths import LOCKS, REPOSITORY, Paths
from dev.cluster.progress import print_line, step

TARGETS = ("operator", "trainer")
TEST_TARGETS = ("stock", "stock-oldest", "stock-newest")
"""Images that contain nothing of disttrain. They are built only on request."""
DEMO_TARGET = "demo"
ALL_TARGETS = (*TARGETS, DEMO_TARGET, *TEST_TARGETS)
CONDA_CACHE = "/run/disttrain/conda"
# Stages that take long and rarely change are built first and tagged, so that pruning keeps them.
SHARED_STAGES = ("installer", "requirements")
STAGES = {
    "operator": ("bundle-packages", "operator-packages"),
    "trainer": ("torch", "frameworks"),
    "stock": ("torch", "frameworks"),
    DEMO_TARGET: ("torch",),
}
# Build arguments and their defaults. An environment variable of the same name overrides each.
ARGUMENTS = {"BASE_IMAGE": "docker.io/library/debian:bookworm-slim", "TORCH_INDEX": "", "TORCH_VERSION": "2.15"}


def image_name(target: str) -> str:
    """Return the image's name in a local or kind cluster."""
    return f"docker.io/disttrain/{target}:dev"


def variable(target: str) -> str:
    """Return the environment variable in which `dev.cluster env` exports the image's name."""
    return f"DISTTRAIN_{target.upper().replace('-', '_')}_IMAGE"


def get_registry_name(registry: str, target: str) -> str:
    """Return the image's name in the registry of an external cluster."""
    return f"{registry.rstrip('/')}/disttrain-{target}:dev"


def get_stage_tag(stage: str) -> str:
    """Return the tag of a target's image or of a cached intermediate stage."""
    return image_name(stage) if stage in ALL_TARGETS else f"localhost/disttrain/{stage}:dev"


def arguments(env: Mapping[str, str]) -> dict[str, str]:
    """Return the build arguments for development images, which use the small CPU variant where possible.

    Raises:
        ClusterError: If TORCH_VARIANT is unknown, or is `cpu` together with an option of the `cuda` variant.
    """
    wheel_options = [name for name in ("TORCH_INDEX", "TORCH_VERSION") if env.get(name)]
    variant = env.get("TORCH_VARIANT") or ("cpu" if prebuilt.is_supported() and not wheel_options else "cuda")
    if variant not in ("cpu", "cuda"):
        raise ClusterError(f"TORCH_VARIANT is {variant!r}. Use cpu or cuda.")
    if variant == "cpu" and wheel_options:
        raise ClusterError(
            f"{wheel_options[0]} is set, but TORCH_VARIANT=cpu installs the version in dev/locks/torch-cpu.json. "
            "Unset one of them."
        )
    return {name: env.get(name) or default for name, default in ARGUMENTS.items()} | {"TORCH_VARIANT": variant}


@dataclass(frozen=True, slots=True)
class Buildah:
    """Runs buildah with a private storage in the cache, separate from the user's other images."""

    paths: Paths

    @property
    def storage(self) -> Path:
        """The root of the image storage."""
        return self.paths.images / "storage"

    @property
    def scratch(self) -> Path:
        return self.paths.images / "tmp"

    @property
    def conda_cache(self) -> Path:
        """The unpacked packages of the CPU variant of torch, from the first build's start until they are installed."""
        return self.scratch / "conda"

    @property
    def argv(self) -> list[str]:
        """The prefix of every command."""
        return ["buildah", "--root", str(self.storage), "--runroot", str(self.paths.images / "run"),
                "--storage-driver", "overlay"]  # fmt: skip


def build(
    paths: Paths, env: Mapping[str, str], *, docker: bool, targets: Sequence[str] = TARGETS, platforms: str = ""
) -> list[str]:
    """Build each of the targets whose inputs have changed, and return their names.

    `platforms` is the value of Docker's `--platform`. buildah builds only for this machine.
    """
    build_args = arguments(env)
    paths.images.mkdir(parents=True, exist_ok=True)
    digests = {target: inputs.digest(REPOSITORY, target, build_args) + platforms for target in targets}
    stale = [target for target in targets if not _is_current(paths, target, digests[target], docker)]
    for target in targets:
        if target not in stale:
            print_line(f"  ✓ image {target} is up to date")
    if not stale:
        return []
    machine = settings.read_machine_settings(env, can_mount=not docker)
    if not docker:
        needs_torch = any("torch" in STAGES.get(target, ()) for target in stale)
        _build_shared_stages(paths, build_args, machine, needs_torch=needs_torch)
    locks = {stage: threading.Lock() for target in stale for stage in (*STAGES.get(target, ()), target)}

    def build_target(target: str) -> None:
        if docker:
            _build_with_docker(target, build_args, machine, platforms)
            _record(paths, target, digests[target], docker=True)
        else:
            for stage in (*STAGES.get(target, ()), target):
                with locks[stage]:
                    _update_stage(paths, stage, build_args, machine)

    # Most build steps use one core, so the images are built at the same time.
    with ThreadPoolExecutor() as pool:
        list(pool.map(build_target, stale))
    if not docker:
        shutil.rmtree(Buildah(paths).conda_cache, ignore_errors=True)
        # Removes what the new images replaced. The tagged stages and their ancestors stay.
        run([*Buildah(paths).argv, "rmi", "--prune", "--force"], check=False)
    return stale


def _is_current(paths: Paths, stage: str, wanted: str, docker: bool) -> bool:
    try:
        recorded = json.loads(_get_record_path(paths, stage, docker).read_text())["inputs"]
    except (OSError, ValueError, KeyError):
        return False
    if docker:
        exists = bool(run(["docker", "images", "--quiet", get_stage_tag(stage)]).strip())
    else:
        exists = storage.image_id(Buildah(paths).storage, get_stage_tag(stage)) is not None
    return bool(recorded == wanted) and exists


def _record(paths: Paths, stage: str, digest: str, *, docker: bool) -> None:
    _get_record_path(paths, stage, docker).write_text(json.dumps({"inputs": digest}))


def _get_record_path(paths: Paths, stage: str, docker: bool) -> Path:
    """Return the record of an image's inputs. Docker and buildah have separate images under the same names."""
    return paths.images / f"{stage}{'.docker' if docker else ''}.json"


def _build_shared_stages(
    paths: Paths, build_args: Mapping[str, str], machine: PackageSettings, *, needs_torch: bool
) -> None:
    buildah = Buildah(paths)
    buildah.scratch.mkdir(parents=True, exist_ok=True)
    run([*buildah.argv, "rm", "--all"])  # Containers of a killed build take up gigabytes.
    with ThreadPoolExecutor() as pool:
        if storage.image_id(buildah.storage, build_args["BASE_IMAGE"]) is None:
            if needs_torch and build_args["TORCH_VARIANT"] == "cpu":
                pool.submit(_download_torch, buildah)
            base.make(buildah.argv, build_args["BASE_IMAGE"], buildah.scratch)
        for stage in SHARED_STAGES:
            _update_stage(paths, stage, build_args, machine)


def _download_torch(buildah: Buildah) -> None:
    """Fill the cache while Debian is bootstrapped on one core. After an error, the build downloads what is missing."""
    buildah.conda_cache.mkdir(exist_ok=True)
    arguments = (LOCKS / "torch-cpu.json", buildah.conda_cache / "unused-prefix", buildah.conda_cache)
    run(["nice", sys.executable, str(REPOSITORY / "dev/conda.py"), *map(str, arguments)], check=False)


def _update_stage(paths: Paths, stage: str, build_args: Mapping[str, str], machine: PackageSettings) -> None:
    wanted = inputs.digest(REPOSITORY, stage, build_args)
    if not _is_current(paths, stage, wanted, docker=False):
        _build_stage(paths, stage, build_args, machine)
        _record(paths, stage, wanted, docker=False)


def _build_stage(paths: Paths, stage: str, build_args: Mapping[str, str], machine: PackageSettings) -> None:
    scratch = Buildah(paths).scratch
    with _secrets(machine, scratch) as (secrets, mounts), step(f"image: {stage}") as current:
        if stage == "torch" and Buildah(paths).conda_cache.is_dir():
            mounts += ["--volume", f"{Buildah(paths).conda_cache}:{CONDA_CACHE}"]
        argv = [*Buildah(paths).argv, "build", "--isolation", "chroot", "--layers", "--pull-never", *secrets, *mounts,
                *_format_build_args(build_args), "--target", stage, "--tag", get_stage_tag(stage),
                "--file", str(REPOSITORY / "Dockerfile"), str(REPOSITORY)]  # fmt: skip
        # buildah unpacks gigabytes into TMPDIR, and /tmp may be a small tmpfs.
        env = {"TMPDIR": str(scratch)}
        stream(argv, lambda text: setattr(current, "note", text.strip()), env=env, log=paths.images / f"{stage}.log")
        current.note = ""


def _build_with_docker(target: str, build_args: Mapping[str, str], machine: PackageSettings, platforms: str) -> None:
    with (
        tempfile.TemporaryDirectory() as scratch,
        _secrets(machine, Path(scratch)) as (secrets, _),
        step(f"image: {target} (docker build)") as current,
    ):
        argv = ["docker", "build", "--progress=plain", *secrets, *_format_build_args(build_args), "--target", target,
                "--tag", image_name(target), str(REPOSITORY)]  # fmt: skip
        if platforms:
            argv.append(f"--platform={platforms}")
        stream(argv, lambda text: setattr(current, "note", text.strip()), env={"DOCKER_BUILDKIT": "1"})
        current.note = ""


def _format_build_args(build_args: Mapping[str, str]) -> list[str]:
    return [part for name, value in build_args.items() for part in ("--build-arg", f"{name}={value}")]


@contextmanager
def _secrets(machine: PackageSettings, scratch: Path) -> Iterator[tuple[list[str], list[str]]]:
    """Yield the build options for the machine's package settings: secrets, and mounts for buildah only."""
    with (
        tempfile.NamedTemporaryFile("w", dir=scratch) as packages,
        tempfile.NamedTemporaryFile("w", dir=scratch) as apt,
    ):
        packages.write(machine.shell())
        packages.flush()
        options = ["--secret", f"id=packages,src={packages.name}"]
        mounts = []
        if machine.certificates and machine.certificates.is_file():
            options += ["--secret", f"id=certificates,src={machine.certificates}"]
        if machine.find_links:
            mounts += ["--volume", f"{machine.find_links}:{FIND_LINKS}:ro"]
        if configuration := settings.apt_configuration():
            apt.write(configuration)
            apt.flush()
            Path(apt.name).chmod(0o644)  # apt drops its privileges before reading the file.
            mounts += ["--volume", f"{apt.name}:/etc/apt/apt.conf.d/99build:ro"]
        yield options, mounts
