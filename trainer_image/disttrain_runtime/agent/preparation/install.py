"""Installs `spec.pip` on the volume, and builds the environment in which the job's programs find the packages.

pip runs in a temporary virtual environment that has the agent's import path. It therefore keeps the packages of the
image that satisfy the requirements, and never tries to uninstall the others. `--target` would install torch again.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import platform
import re
import shutil
import sys
import sysconfig
import tempfile
import uuid
import venv
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib import metadata
from importlib.util import find_spec
from itertools import islice
from pathlib import Path

from disttrain_contract import env, paths
from disttrain_contract.agent_protocol import Preparation
from disttrain_contract.env import PipConfig
from disttrain_runtime.agent.preparation.errors import PackageError
from disttrain_runtime.agent.preparation.files import sync_tree
from disttrain_runtime.agent.preparation.process import run_program
from disttrain_runtime.agent.preparation.records import read_record, write_record
from disttrain_runtime.bundle.packages import ROOT
from disttrain_runtime.instrumentation import SITE_DIRECTORY
from disttrain_runtime.system.wording import choose_wording

logger = logging.getLogger(__name__)

_PIP_OPTIONS = ("--no-input", "--disable-pip-version-check", "--no-warn-script-location", "--progress-bar=off")
_ROUTINE_OUTPUT = re.compile(
    r"\s*(Requirement already satisfied|Attempting uninstall|Found existing|Not uninstalling|Can't uninstall|$)"
)
_LOCAL_REFERENCE = re.compile(
    r"^\s*(-[rcef]|--(requirement|constraint|editable|find-links)|[.$]|[^#:\n]*/)|file:", re.M
)
"""Matches requirements that may name files, whose content can change while the requirements stay the same."""
_ARCHIVE_NAME = re.compile(r"\.(whl|zip|tar\.gz)\b")
_INTERPRETER = f"{sys.implementation.cache_tag} on {platform.machine()}"


@dataclass(frozen=True, slots=True, kw_only=True)
class PackageRecord:
    """A complete installation."""

    job_uid: str
    directory: str
    """Its name in the directory for packages."""
    digest: str
    """The digest of the requirements, for the run record."""
    interpreter: str
    reuse_key: str
    """Equal for a later job that would install the same packages. Empty if that cannot be told."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PackageInstaller:
    """Installs the packages of one job. The caller holds the preparation lock.

    Attributes:
        pip: The requirements.
        job_dir: The job's directory.
        job_uid: The job's UID.
        directory: Where relative paths in the requirements start.
        environment: The container's environment.
        report: Called whenever the activity changes.
    """

    pip: PipConfig
    job_dir: Path
    job_uid: str
    directory: Path
    environment: Mapping[str, str]
    report: Callable[[Preparation], None]

    @property
    def _record_path(self) -> Path:
        return self.job_dir / paths.PREPARATION / "packages.json"

    def find_record(self) -> PackageRecord | None:
        """Return the job's installation, if it has one. Raises `PackageError` if this pod cannot use it, or OSError."""
        record = read_record(self._record_path, PackageRecord)
        if record is None or record.job_uid != self.job_uid:
            return None
        self._check_installation(record)
        return record

    def update(self) -> PackageRecord:
        """Return an installation of the present requirements. If that fails, the job keeps its earlier one.

        Packages keep their versions if the requirements allow it, because the job's state was made with them.
        Raises `PackageError` or OSError.
        """
        if (old := self.find_record()) is None:
            return self.install_once()
        if (record := self._describe_installation()).digest == old.digest:
            return old
        parent = self.job_dir / paths.PACKAGES
        installed = metadata.distributions(path=_list_site_directories(parent / old.directory))
        self._install(parent / record.directory, _pin_versions(installed))
        write_record(self._record_path, record)
        for unused in set(parent.glob("pip-*")) - {parent / record.directory}:
            shutil.rmtree(unused, ignore_errors=True)
        return record

    def build_environment(self, record: PackageRecord | None) -> dict[str, str]:
        """Return the variables with which the job's programs find these packages, in the place of any earlier ones."""
        parent, base = self.job_dir / paths.PACKAGES, self.environment
        path = [each for each in base.get("PATH", os.defpath).split(os.pathsep) if Path(each).parent.parent != parent]
        if record is None:
            return {env.PACKAGES_DIGEST: "", env.PACKAGES_PATH: "", "PATH": os.pathsep.join(path)}
        prefix = parent / record.directory
        site = None if env.PACKAGES_PYTHON_PREFIX in base else SITE_DIRECTORY
        return {
            env.PACKAGES_DIGEST: record.digest,
            env.PACKAGES_PATH: os.pathsep.join(_list_site_directories(prefix)),
            env.PACKAGES_PYTHON_PREFIX: sys.prefix,
            "PYTHONPATH": os.pathsep.join(filter(None, [site, base.get("PYTHONPATH")])),
            "PATH": os.pathsep.join([str(prefix / "bin"), *path]),
        }

    def install_once(self) -> PackageRecord:
        """Return the job's installation, and create it if there is none. Raises `PackageError` or OSError."""
        if (own := self.find_record()) is not None:
            return own
        path = self._record_path
        parent = self.job_dir / paths.PACKAGES
        old = read_record(path, PackageRecord)
        record = self._describe_installation()
        if (
            old is not None
            and old.reuse_key
            and old.reuse_key == record.reuse_key
            and (parent / old.directory).is_dir()
        ):
            logger.info("using the packages of the earlier job, which had the same requirements")
            record = replace(record, directory=old.directory)
        else:
            path.unlink(missing_ok=True)
            for unused in parent.glob("pip-*"):  # The volume may have no room for two installations.
                shutil.rmtree(unused, ignore_errors=True)
            self._install(parent / record.directory, {})
        write_record(path, record)
        return record

    def _check_installation(self, record: PackageRecord) -> None:
        if record.interpreter != _INTERPRETER:
            fix = choose_wording(
                cluster="Name the image by its digest, and keep the job on one kind of node with spec.nodeSelector",
                local="Start the run again",
            )
            raise PackageError(
                f"the packages of spec.pip were installed for {record.interpreter}, but this pod has {_INTERPRETER}. "
                f"{fix}"
            )
        if not (directory := self.job_dir / paths.PACKAGES / record.directory).is_dir():
            raise PackageError(f"the packages of spec.pip in {directory} were deleted. Submit the job again")

    def _describe_installation(self) -> PackageRecord:
        text = "\n".join([*self.pip.packages, self._read_requirements_file()])
        settings = {name: value for name, value in self.environment.items() if name.startswith("PIP_")}
        installed = sorted(path.name for entry in _list_import_path() for path in Path(entry).glob("*.*-info"))
        reuse_key = _hash([text, _INTERPRETER, sys.executable, str(self.job_dir), settings, installed])
        return PackageRecord(
            job_uid=self.job_uid,
            directory=f"pip-{uuid.uuid4().hex[:8]}",  # A process of an interrupted attempt cannot write into it.
            digest=f"sha256:{_hash(text)}",
            interpreter=_INTERPRETER,
            reuse_key="" if _LOCAL_REFERENCE.search(text) or _ARCHIVE_NAME.search(text) else reuse_key,
        )

    def _read_requirements_file(self) -> str:
        if not self.pip.requirements_file:
            return ""
        path = self.directory / self.pip.requirements_file
        try:
            return path.read_text(errors="replace")
        except (FileNotFoundError, IsADirectoryError, NotADirectoryError, PermissionError) as error:
            raise PackageError(
                f"cannot read spec.pip.requirementsFile at {path}: {error.strerror}. Add the file to the source, or "
                "list the requirements in spec.pip.packages"
            ) from None

    def _install(self, prefix: Path, earlier: Mapping[str, str]) -> None:
        self.report(Preparation(activity="installing the packages of spec.pip"))
        prefix.mkdir(parents=True)
        with tempfile.TemporaryDirectory(prefix="disttrain-pip-") as name:
            temporary = Path(name)
            python = _create_environment(temporary / "venv")
            command = [str(python), "-m", "pip", "install", *_PIP_OPTIONS, "--prefix", str(prefix)]
            if self.pip.requirements_file:
                command += ["--requirement", str(self.directory / self.pip.requirements_file)]
            if self.pip.packages:
                (temporary / "spec.pip.packages").write_text("\n".join(self.pip.packages))
                command += ["--requirement", str(temporary / "spec.pip.packages")]
            code, lines = self._run_pip_keeping_versions(command, temporary / "constraints.txt", earlier)
        if code != 0:
            shutil.rmtree(prefix, ignore_errors=True)
            raise PackageError(describe_pip_failure(code, lines), "\n".join(lines))
        _replace_interpreter(prefix / "bin", python)
        sync_tree(prefix)

    def _run_pip_keeping_versions(
        self, command: Sequence[str], constraints: Path, earlier: Mapping[str, str]
    ) -> tuple[int, list[str]]:
        """Prefer the `earlier` pins, and then the image's torch, which the newest torchvision would replace."""
        environment = {
            name: value for name, value in self.environment.items() if name not in ("PIP_TARGET", "PIP_ROOT")
        }
        environment |= {"PIP_USER": "0", "PYTHONUNBUFFERED": "1"}

        def run(*options: str) -> tuple[int, list[str]]:
            return run_program(
                [*command, *options], environment, self.directory, lambda x: not _ROUTINE_OUTPUT.match(x)
            )

        torch = _pin_versions(islice(metadata.distributions(name="torch", path=_list_import_path()), 1))
        for pins in filter(None, (earlier and {**torch, **earlier}, torch)):
            constraints.write_text("\n".join(pins.values()))
            code, lines = run("--constraint", str(constraints))
            conflict = next((line.partition("(constraint) ")[2] for line in lines if "(constraint) " in line), None)
            if code == 0 or conflict is None:
                return code, lines
            logger.info("the requirements exclude the installed %s, so another version is installed", conflict)
        return run()


def describe_pip_failure(code: int, lines: Sequence[str]) -> str:
    """Return one line with pip's error and the likely fix."""
    errors = [line.removeprefix("ERROR: ") for line in lines if line.lower().startswith("error: ")]
    cause = next((e for e in reversed(errors) if "for help visit" not in e), f"pip ended with exit code {code}")
    output = "\n".join(lines)
    fix = "Correct the requirements"
    if "No space left" in output or "Disk quota" in output:
        fix = choose_wording(
            cluster="Use a larger volume, or an image that has the large packages", local="Free some disk space"
        )
    elif "Retrying (Retry(" in output:
        fix = choose_wording(
            cluster="The package index cannot be reached from the pod. Set PIP_INDEX_URL or HTTPS_PROXY in spec.env",
            local="The package index cannot be reached. Set PIP_INDEX_URL or HTTPS_PROXY",
        )
    elif code < 0:
        cause = f"pip was killed by signal {-code}"
        fix = choose_wording(
            cluster="If it ran out of memory, raise spec.resources.limits.memory (run --memory)",
            local="It may have run out of memory",
        )
    return f"cannot install spec.pip: {cause[:600].rstrip('.')}. {fix}"


def _list_site_directories(prefix: Path) -> list[str]:
    return sorted({str(path.resolve()) for path in prefix.glob("lib*/*/site-packages")})


def _pin_versions(distributions: Iterable[metadata.Distribution]) -> dict[str, str]:
    return {each.name: f"{each.name}=={each.version}" for each in distributions}


def _hash(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def _list_import_path() -> list[str]:
    """Return where the image's packages are.

    The first entry of `sys.path` is only the agent's own directory. The standard library is left out too, because pip
    hides these directories while it builds a package.
    """
    standard_library = Path(os.__file__).parent
    directories = (Path(entry) for entry in sys.path[1:] if entry and Path(entry).is_dir())
    return [str(path) for path in directories if path.name != "lib-dynload" and not path.samefile(standard_library)]


def _create_environment(directory: Path) -> Path:
    """Create a virtual environment that sees the image's packages and a copy of pip, and return its interpreter."""
    venv.EnvBuilder(symlinks=True).create(directory)
    entries = [*_list_import_path(), *([] if find_spec("pip") else [_find_pip_archive()])]
    site_packages = next(directory.glob("lib/*/site-packages"))
    (site_packages / "image.pth").write_text("\n".join(entries) + "\n")
    return directory / "bin" / "python"


def _find_pip_archive() -> str:
    """Return the bundle's pip or, in a local run, the wheel that `ensurepip` would install."""
    directories = (sysconfig.get_config_var("WHEEL_PKG_DIR"), Path(sysconfig.get_path("stdlib"), "ensurepip/_bundled"))
    wheels = (wheel for directory in directories if directory for wheel in Path(directory).glob("pip-*.whl"))
    if (found := next((path for path in (Path(ROOT, "pip.zip"), *wheels) if path.is_file()), None)) is None:
        raise PackageError(f"spec.pip needs pip, which {sys.executable} does not have. Install pip for it")
    return str(found)


def _replace_interpreter(scripts: Path, temporary: Path) -> None:
    """Make the console scripts start the image's Python instead of the temporary environment's."""
    for script in scripts.glob("*"):
        if script.is_file():
            with script.open("rb") as file:
                is_script = file.read(2) == b"#!"
            if is_script:
                script.write_bytes(script.read_bytes().replace(os.fsencode(temporary), os.fsencode(sys.executable)))
