"""Build the images from the project's Dockerfile: with Docker where there is one, else with buildah."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from dev.cluster import prebuilt
from dev.cluster.command import Trouble, run, stream
from dev.cluster.images import base, inputs, settings, storage
from dev.cluster.images.settings import FIND_LINKS, Settings
from dev.cluster.paths import REPOSITORY, Paths
from dev.cluster.progress import print_line, step

TARGETS = ("operator", "trainer")
# Stages that take long and rarely change are built first and tagged, so that pruning keeps them.
SHARED_STAGES = ("installer", "requirements")
STAGES = {"operator": ("operator-packages",), "trainer": ("torch",)}
# Build arguments and their defaults. An environment variable of the same name overrides each.
ARGUMENTS = {"BASE_IMAGE": "docker.io/library/debian:bookworm-slim", "TORCH_INDEX": "", "TORCH_VERSION": "2.15"}


def image_name(target: str) -> str:
    """What the cluster calls the image."""
    return f"docker.io/disttrain/{target}:dev"


def variable(target: str) -> str:
    """By it `dev.cluster env` says what the chosen cluster calls the image."""
    return f"DISTTRAIN_{target.upper()}_IMAGE"


def pulled_name(registry: str, target: str) -> str:
    """What a cluster calls the image that pulls it from there."""
    return f"{registry.rstrip('/')}/disttrain-{target}:dev"


def name_of(stage: str) -> str:
    """The name of a target's image, or of an intermediate stage that is kept."""
    return image_name(stage) if stage in TARGETS else f"localhost/disttrain/{stage}:dev"


def arguments(env: Mapping[str, str]) -> dict[str, str]:
    """Return the build arguments for development images, which use the small CPU variant where possible.

    Raises:
        Trouble: If TORCH_VARIANT is unknown, or is `cpu` together with an option of the `cuda` variant.
    """
    wheel_options = [name for name in ("TORCH_INDEX", "TORCH_VERSION") if env.get(name)]
    variant = env.get("TORCH_VARIANT") or ("cpu" if prebuilt.is_supported() and not wheel_options else "cuda")
    if variant not in ("cpu", "cuda"):
        raise Trouble(f"TORCH_VARIANT is {variant!r}. Use cpu or cuda.")
    if variant == "cpu" and wheel_options:
        raise Trouble(
            f"{wheel_options[0]} is set, but TORCH_VARIANT=cpu installs the version in dev/locks/torch-cpu.json. "
            "Unset one of them."
        )
    return {name: env.get(name) or default for name, default in ARGUMENTS.items()} | {"TORCH_VARIANT": variant}


@dataclass(frozen=True, slots=True)
class Buildah:
    """buildah with a storage of its own below our folder, so that it meets nobody else's images."""

    paths: Paths

    @property
    def storage(self) -> Path:
        """Where the images lie."""
        return self.paths.images / "storage"

    @property
    def scratch(self) -> Path:
        return self.paths.images / "tmp"

    @property
    def argv(self) -> list[str]:
        """The prefix of every command."""
        return ["buildah", "--root", str(self.storage), "--runroot", str(self.paths.images / "run"),
                "--storage-driver", "overlay"]  # fmt: skip


def build(paths: Paths, env: Mapping[str, str], *, docker: bool) -> list[str]:
    """Build every target whose inputs changed; returns the names of those that were built."""
    chosen = arguments(env)
    paths.images.mkdir(parents=True, exist_ok=True)
    digests = {target: inputs.digest(REPOSITORY, target, chosen) for target in TARGETS}
    stale = [target for target in TARGETS if not _is_current(paths, target, digests[target], docker)]
    for target in TARGETS:
        if target not in stale:
            print_line(f"  ✓ image {target} is up to date")
    if not stale:
        return []
    machine = settings.of_this_machine(env, can_mount=not docker)
    if not docker:
        _build_shared_stages(paths, chosen, machine)

    def build_target(target: str) -> None:
        if docker:
            _with_docker(target, chosen, machine)
            _record(paths, target, digests[target])
        else:
            _build_stages(paths, (*STAGES[target], target), chosen, machine)

    # Most build steps use one core, so the two images are built at the same time.
    with ThreadPoolExecutor() as pool:
        list(pool.map(build_target, stale))
    if not docker:
        # Removes what the new images replaced. The tagged stages and their ancestors stay.
        run([*Buildah(paths).argv, "rmi", "--prune", "--force"], check=False)
    return stale


def _is_current(paths: Paths, stage: str, wanted: str, docker: bool) -> bool:
    try:
        recorded = json.loads((paths.images / f"{stage}.json").read_text())["inputs"]
    except (OSError, ValueError, KeyError):
        return False
    if docker:
        exists = bool(run(["docker", "images", "--quiet", name_of(stage)]).strip())
    else:
        exists = storage.image_id(Buildah(paths).storage, name_of(stage)) is not None
    return bool(recorded == wanted) and exists


def _record(paths: Paths, stage: str, digest: str) -> None:
    (paths.images / f"{stage}.json").write_text(json.dumps({"inputs": digest}))


def _build_shared_stages(paths: Paths, chosen: Mapping[str, str], machine: Settings) -> None:
    buildah = Buildah(paths)
    buildah.scratch.mkdir(parents=True, exist_ok=True)
    run([*buildah.argv, "rm", "--all"])  # containers of a build that was killed hold gigabytes that nothing else frees
    if storage.image_id(buildah.storage, chosen["BASE_IMAGE"]) is None:
        base.make(buildah.argv, chosen["BASE_IMAGE"], buildah.scratch)
    _build_stages(paths, SHARED_STAGES, chosen, machine)


def _build_stages(paths: Paths, stages: Sequence[str], chosen: Mapping[str, str], machine: Settings) -> None:
    for stage in stages:
        wanted = inputs.digest(REPOSITORY, stage, chosen)
        if not _is_current(paths, stage, wanted, docker=False):
            _build_stage(paths, stage, chosen, machine)
            _record(paths, stage, wanted)


def _build_stage(paths: Paths, stage: str, chosen: Mapping[str, str], machine: Settings) -> None:
    scratch = Buildah(paths).scratch
    with _secrets(machine, scratch) as (secrets, mounts), step(f"image: {stage}") as current:
        argv = [*Buildah(paths).argv, "build", "--isolation", "chroot", "--layers", "--pull-never", *secrets, *mounts,
                *_arguments(chosen), "--target", stage, "--tag", name_of(stage),
                "--file", str(REPOSITORY / "Dockerfile"), str(REPOSITORY)]  # fmt: skip
        # buildah unpacks gigabytes into TMPDIR, and /tmp may be a small tmpfs.
        env = {"TMPDIR": str(scratch)}
        stream(argv, lambda text: setattr(current, "note", text.strip()), env=env, log=paths.images / f"{stage}.log")
        current.note = ""


def _with_docker(target: str, chosen: Mapping[str, str], machine: Settings) -> None:
    with (
        tempfile.TemporaryDirectory() as scratch,
        _secrets(machine, Path(scratch)) as (secrets, _),
        step(f"image: {target} (docker build)") as current,
    ):
        argv = ["docker", "build", "--progress=plain", *secrets, *_arguments(chosen), "--target", target,
                "--tag", image_name(target), str(REPOSITORY)]  # fmt: skip
        stream(argv, lambda text: setattr(current, "note", text.strip()), env={"DOCKER_BUILDKIT": "1"})
        current.note = ""


def _arguments(chosen: Mapping[str, str]) -> list[str]:
    return [part for name, value in chosen.items() for part in ("--build-arg", f"{name}={value}")]


@contextmanager
def _secrets(machine: Settings, scratch: Path) -> Iterator[tuple[list[str], list[str]]]:
    """The machine's package settings as build options: secrets, and mounts that only buildah knows."""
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
            Path(apt.name).chmod(0o644)  # apt drops root before it reads
            mounts += ["--volume", f"{apt.name}:/etc/apt/apt.conf.d/99build:ro"]
        yield options, mounts
