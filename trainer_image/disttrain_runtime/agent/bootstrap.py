"""Prepares the user's image for a job and then runs the agent. The bundle's `start` script calls it as PID 1.

It sets up HOME and PATH for `pip install`, and ends the pod at once if the image lacks something that a task needs.
"""

from __future__ import annotations

import os
import pwd
import re
import shlex
import shutil
import signal
import site
import sys
from collections.abc import Callable, MutableMapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from disttrain_contract import env, paths
from disttrain_contract.exits import ExitCode
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.agent import __main__ as agent
from disttrain_runtime.bundle import packages
from disttrain_runtime.system.devices import DRIVER_PATH, count_visible_gpus
from disttrain_runtime.system.versions import describe_old_torch

_TRAINER_IMAGE_RUNTIME = Path("/opt/disttrain")
"""Where the project's trainer image has its own copy of the runtime."""


def main() -> None:
    """Run the agent and exit the process."""
    signal.signal(signal.SIGTERM, lambda *_: os._exit(ExitCode.STOPPED))  # Until the agent installs its handler.
    bundle = Path(packages.ROOT)
    _write_python_wrapper(bundle)
    _copy_bytecode(_TRAINER_IMAGE_RUNTIME, bundle / "lib")
    with suppress(KeyError):  # The UID need not have a passwd entry.
        link_home(Path(pwd.getpwuid(os.getuid()).pw_dir), Path.home())
    set_cache_defaults(os.environ)
    share_threads(os.environ, count_visible_gpus(os.environ))
    _prepare_pip(os.environ, bundle)
    run = env.run_from_json(os.environ[env.RUN])
    is_complete = run.pip is None  # Otherwise the missing package may still be installed.
    if run.entrypoint and is_complete and (problem := check_task(run.strategy, _read_torch_version(), _is_installed)):
        _fail(f"{problem} (checked with {sys.executable})")
    packages.prefer_bundled_package("websockets")
    agent.main()


def check_task(strategy: StrategyConfig, torch: str | None, is_installed: Callable[[str], bool]) -> str | None:
    """Return the requirement that an image lacks for a task, or None.

    Args:
        strategy: The task's strategy.
        torch: The image's torch version, or None without torch.
        is_installed: Tells whether the image has a package.
    """
    if torch is None:
        return "spec.entrypoint needs torch, which is not installed"
    if too_old := describe_old_torch(torch, "spec.entrypoint"):
        return too_old
    needed = ["numpy", "opacus", "cryptography"] if strategy.privacy is not None else []
    missing = [name for name in needed if not is_installed(name)]
    return f"spec.strategy.privacy needs packages that are not installed: {', '.join(missing)}" if missing else None


def link_home(image_home: Path, home: Path) -> None:
    """Link the contents of the user's home directory in the image into the pod's HOME.

    Images keep packages, models and settings there. A directory that the user cannot write to is left out, because
    libraries create files in `.cache` and `.local`.
    """
    with suppress(OSError):
        if image_home == Path("/") or image_home.stat().st_uid != os.getuid():
            return
        for entry in image_home.iterdir():
            if not os.path.lexists(home / entry.name) and (entry.is_file() or os.access(entry, os.W_OK)):
                (home / entry.name).symlink_to(entry)


def set_cache_defaults(environment: MutableMapping[str, str]) -> None:
    """Put each cache into the pod's scratch volume, unless the job names a place or the image a writable one."""
    environment[env.POD_CACHE] = str(paths.CACHE_HOME)
    for name, default in paths.CACHE_DIRECTORIES.items():
        if name not in environment.get(env.OWN_CACHES, "").split(",") and not _is_writable(environment.get(name, "")):
            environment[name] = str(default)


def share_threads(environment: MutableMapping[str, str], gpus: int) -> None:
    """Divide the pod's threads among the ranks of its GPUs, if the operator has not been able to count them."""
    if environment.pop(env.SHARES_THREADS, "") and gpus:
        environment["OMP_NUM_THREADS"] = str(max(1, int(environment["OMP_NUM_THREADS"]) // gpus))


def _is_writable(directory: str) -> bool:
    path = Path(directory)
    return path.is_absolute() and os.access(next(filter(os.path.exists, (path, *path.parents))), os.W_OK)


def _prepare_pip(environment: MutableMapping[str, str], bundle: Path) -> None:
    """Let pip install into the user site directory, and put the programs that it installs on PATH."""
    user_site = site.getusersitepackages()
    with suppress(OSError):  # Python ignores a user site directory that does not exist when it starts.
        Path(user_site).mkdir(parents=True, exist_ok=True)
    if site.ENABLE_USER_SITE:
        site.addsitedir(user_site)
    directories = (f"{site.getuserbase()}/bin", environment.get("PATH", os.defpath), str(bundle / "tools"))
    environment["PATH"] = os.pathsep.join(directories)
    environment.setdefault("PIP_BREAK_SYSTEM_PACKAGES", "1")  # Debian and Ubuntu refuse even the user site without it.


def _write_python_wrapper(bundle: Path) -> None:
    """Write a command that runs the agent's Python with the runtime, because `kubectl exec` skips this bootstrap."""
    wrapper = bundle / "bin" / "python"
    variable = f"PYTHONPATH={shlex.quote(str(bundle / 'lib'))}${{PYTHONPATH:+:$PYTHONPATH}}"
    variable += f' LD_LIBRARY_PATH="${{LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}}{DRIVER_PATH}"'
    wrapper.write_text(f'#!{bundle}/bin/sh\nexport {variable}\nexec {shlex.quote(sys.executable)} "$@"\n')
    wrapper.chmod(0o755)


def _copy_bytecode(source: Path, target: Path) -> None:
    """Copy bytecode for this Python version, which saves compiling. Python discards it if the source differs."""
    with suppress(OSError):
        for compiled in source.glob(f"disttrain_*/**/__pycache__/*.{sys.implementation.cache_tag}.pyc"):
            copy = target / compiled.relative_to(source)
            if copy.parent.is_dir() and not copy.exists():
                shutil.copyfile(compiled, copy)


def _read_torch_version() -> str | None:
    """Return the version without importing torch. It is empty if unknown."""
    spec = find_spec("torch")
    if spec is None or spec.origin is None:
        return None
    with suppress(OSError):
        if match := re.search(r"__version__ = ['\"](.+)['\"]", Path(spec.origin).with_name("version.py").read_text()):
            return match[1]
    return ""


def _is_installed(name: str) -> bool:
    return find_spec(name) is not None


def _fail(problem: str) -> None:
    message = f"the image cannot run this job: {problem}"
    print(f"[agent] {message}", flush=True)
    with suppress(OSError), Path(paths.TERMINATION_LOG).open("r+") as log:
        log.write(message)
    sys.exit(ExitCode.IMAGE_ERROR)
