"""Builds the operator and trainer images from the Dockerfile, with Docker or buildah."""

from __future__ import annotations

import json
import re
import shutil
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from dev.cluster import prebuilt
from dev.cluster.command import ClusterError, run, stream
from dev.cluster.download import run_download
from dev.cluster.images import base, inputs, mounted, settings, storage
from dev.cluster.images.settings import FIND_LINKS, PackageSettings
from dev.cluster.paths import REPOSITORY, Paths
from dev.cluster.progress import print_line, step

TARGETS = ("operator", "trainer")
TEST_TARGETS = ("stock", "stock-oldest", "stock-newest")
"""Images that contain nothing of disttrain. They are built only on request."""
DEMO_TARGET = "demo"
ALL_TARGETS = (*TARGETS, DEMO_TARGET, *TEST_TARGETS)
SHARED_MEMORY = Path("/dev/shm")
MIN_FREE_MEMORY_BYTES = 10_000_000_000
"""About twice the estimated size of the temporary files of a CPU image."""
# Stages that take long and rarely change are built first and tagged, so that pruning keeps them.
SHARED_STAGES = ("installer", "requirements")
STAGES = {
    "operator": ("python-build",),
    "trainer": ("torch", "frameworks"),
    "stock": ("torch", "frameworks"),
    DEMO_TARGET: ("torch",),
}
# Build arguments and their defaults. An environment variable of the same name overrides each.
ARGUMENTS = {"BASE_IMAGE": "docker.io/library/debian:bookworm-slim", "TORCH_INDEX": "", "TORCH_VERSION": "2.16"}


def image_name(target: str) -> str:
    """Return the image's name in a local or kind cluster."""
    return f"local.invalid/disttrain/{target}:dev"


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
    def argv(self) -> list[str]:
        """The prefix of every command."""
        return ["buildah", "--root", str(self.storage), "--runroot", str(self.paths.images / "run"),
                "--storage-driver", "overlay"]  # fmt: skip


def build(
    paths: Paths,
    env: Mapping[str, str],
    *,
    docker: bool,
    targets: Sequence[str] = TARGETS,
    platforms: str = "",
    for_local_cluster: bool = False,
) -> list[str]:
    """Build each of the targets whose inputs have changed, and return their names.

    `platforms` is the value of Docker's `--platform`. buildah builds only for this machine. With `for_local_cluster`,
    the demo image gets a mounted environment.
    """
    build_args = arguments(env)
    target_args = dict.fromkeys(targets, build_args)
    if for_local_cluster and DEMO_TARGET in targets and build_args["TORCH_VARIANT"] == "cpu":
        target_args[DEMO_TARGET] = build_args | {"TORCH_VARIANT": mounted.VARIANT}
    paths.images.mkdir(parents=True, exist_ok=True)
    digests = {target: inputs.digest(REPOSITORY, target, target_args[target]) + platforms for target in targets}
    stale = [target for target in targets if not _is_current(paths, target, digests[target], docker)]
    for target in targets:
        if target not in stale:
            print_line(f"  ✓ image {target} is up to date")
    if not stale:
        return []
    machine = settings.read_machine_settings(env, can_mount=not docker)
    if not docker:
        with _open_scratch(paths, build_args) as scratch:
            _StageBuilder(paths, build_args, machine, scratch).build({target: target_args[target] for target in stale})
        return stale

    def build_target(target: str) -> None:
        _build_with_docker(target, build_args, machine, platforms)
        _record(paths, target, digests[target], docker=True)

    with ThreadPoolExecutor() as pool:
        list(pool.map(build_target, stale))
    return stale


def build_operator_from(paths: Paths, env: Mapping[str, str], source: Path, tag: str) -> None:
    """Build the operator's image of another source tree with buildah, which must already have the base image."""
    build_args = arguments(env)
    with _open_scratch(paths, build_args) as scratch:
        builder = _StageBuilder(paths, build_args, settings.read_machine_settings(env, can_mount=True), scratch)
        builder.build_stage(source, "operator", build_args, tag)


def _is_current(paths: Paths, stage: str, wanted: str, docker: bool) -> bool:
    try:
        recorded = json.loads(_get_record_path(paths, stage, docker).read_text())["inputs"]
    except OSError, ValueError, KeyError:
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


@contextmanager
def _open_scratch(paths: Paths, build_args: Mapping[str, str]) -> Iterator[Path]:
    """Yield a directory for the copies that buildah makes of each layer. It is in memory if there is plenty."""
    parent = Buildah(paths).scratch
    parent.mkdir(parents=True, exist_ok=True)
    if build_args["TORCH_VARIANT"] == "cpu" and SHARED_MEMORY.is_dir():
        available = int(re.findall(r"MemAvailable:\s*(\d+)", Path("/proc/meminfo").read_text())[0]) * 1024
        if min(available, shutil.disk_usage(SHARED_MEMORY).free) > MIN_FREE_MEMORY_BYTES:
            parent = SHARED_MEMORY
    prefix = f"disttrain-build-{paths.images.stat().st_ino}-"
    for abandoned in parent.glob(f"{prefix}*"):  # The caller holds the lock, so these are from killed builds.
        shutil.rmtree(abandoned, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix=prefix, dir=parent, ignore_cleanup_errors=True) as folder:
        yield Path(folder)


class _StageBuilder:
    """Builds targets with buildah, and tags their slow stages."""

    def __init__(self, paths: Paths, build_args: Mapping[str, str], machine: PackageSettings, scratch: Path) -> None:
        self._paths = paths
        self._build_args = build_args
        self._machine = machine
        self._scratch = scratch
        self._buildah = Buildah(paths)
        self._locks: dict[str, threading.Lock] = {}

    def build(self, targets: Mapping[str, Mapping[str, str]]) -> None:
        """Build the targets with their build arguments. They are built together, because most steps use one core."""
        buildah = self._buildah
        run([*buildah.argv, "rm", "--all"])  # Containers of a killed build take up gigabytes.
        installs_torch = any(map(_is_mounted, targets.values())) and not mounted.is_installed(buildah.storage)
        if installs_torch:  # The steps that added files to the old environment must not be taken from the cache.
            run([*buildah.argv, "rmi", image_name(DEMO_TARGET)], check=False)
            self._prune()
        with ThreadPoolExecutor() as pool:
            torch = pool.submit(mounted.install, buildah.storage) if installs_torch else None
            if storage.image_id(buildah.storage, self._build_args["BASE_IMAGE"]) is None:
                base.provide(buildah.argv, self._build_args["BASE_IMAGE"], self._scratch)
            self._update_stages(SHARED_STAGES, self._build_args)

            def build_target(target: str, build_args: Mapping[str, str]) -> None:
                if torch and _is_mounted(build_args):
                    torch.result()
                stages = () if _is_mounted(build_args) else STAGES.get(target, ())
                self._update_stages((*stages, target), build_args)

            list(pool.map(build_target, targets, targets.values()))
        self._prune()

    def _prune(self) -> None:
        """Remove the images that have lost their name. The tagged stages and their ancestors stay."""
        run([*self._buildah.argv, "rmi", "--prune", "--force"], check=False)

    def _update_stages(self, stages: Sequence[str], build_args: Mapping[str, str]) -> None:
        for stage in stages:
            with self._locks.setdefault(stage, threading.Lock()):
                wanted = inputs.digest(REPOSITORY, stage, build_args)
                if not _is_current(self._paths, stage, wanted, docker=False):
                    self.build_stage(REPOSITORY, stage, build_args, get_stage_tag(stage))
                    _record(self._paths, stage, wanted, docker=False)

    def build_stage(self, source: Path, stage: str, build_args: Mapping[str, str], tag: str) -> None:
        """Build one stage of the Dockerfile in the directory `source`."""
        with _secrets(self._machine, self._scratch) as (secrets, mounts), step(f"image: {stage}") as current:
            if _is_mounted(build_args):
                mounts += ["--volume", f"{mounted.get_environment(self._buildah.storage)}:{mounted.PREFIX}"]
            argv = [*self._buildah.argv, "build", "--isolation", "chroot", "--layers", "--pull-never", *secrets,
                    *mounts, *_format_build_args(build_args), "--target", stage, "--tag", tag,
                    "--file", str(source / "Dockerfile"), str(source)]  # fmt: skip
            env = {"TMPDIR": str(self._scratch)}
            log = self._paths.images / f"{stage}.log"
            run_download(argv, lambda text: setattr(current, "note", text.strip()), env=env, log=log)
            current.note = ""


def _is_mounted(build_args: Mapping[str, str]) -> bool:
    return build_args["TORCH_VARIANT"] == mounted.VARIANT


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
