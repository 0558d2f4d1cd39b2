"""Provide the cluster's programs in one `bin` folder: prebuilt, or compiled from Go modules once per version."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path

from dev.cluster import golang, prebuilt
from dev.cluster.command import ClusterError, run
from dev.cluster.download import run_download
from dev.cluster.gomod import go_mod, staging_modules
from dev.cluster.paths import GO_SOURCES, Paths
from dev.cluster.progress import Step, step
from dev.cluster.versions import (
    CLIENT_BUNDLE,
    CLUSTER_BUNDLE,
    CLUSTER_TOOLS,
    KUBE,
    PREBUILT_VERSION,
    SOURCE_VERSION,
    USER_TOOLS,
    Bundle,
    Tool,
)


def ensure_cluster_tools(paths: Paths, version: str) -> None:
    """Install or compile the servers and clients of a Kubernetes minor version, and link them into `bin`."""
    if version == PREBUILT_VERSION:
        for bundle in (CLUSTER_BUNDLE, CLIENT_BUNDLE):
            for name, program in prebuilt.install(paths, bundle).items():
                _link(paths.bin / name, program)
    else:
        ensure(paths, (*CLUSTER_TOOLS, *USER_TOOLS))


def read_linked_version(paths: Paths) -> str:
    """Return the Kubernetes minor version that the servers in `bin` belong to."""
    is_compiled = (paths.bin / "kube-apiserver").resolve() == paths.tool(KUBE.name, KUBE.version).resolve()
    return SOURCE_VERSION if is_compiled else PREBUILT_VERSION


def list_missing_cluster_tools(paths: Paths, version: str) -> tuple[Tool | Bundle, ...]:
    """Return what `ensure_cluster_tools` would have to download or compile."""
    if version == PREBUILT_VERSION:
        return tuple(bundle for bundle in (CLUSTER_BUNDLE, CLIENT_BUNDLE) if not prebuilt.is_installed(paths, bundle))
    return missing(paths, (*CLUSTER_TOOLS, *USER_TOOLS))


def ensure(paths: Paths, tools: Sequence[Tool]) -> dict[str, Path]:
    """Compile the tools that are missing or damaged, update their links in `bin` and return their paths by name."""
    binaries = {}
    for tool in tools:
        target = paths.tool(tool.name, tool.version)
        if not is_intact(target, recipe(tool)):
            _build_tool(paths, tool, target)
        for name in (tool.name, *tool.links):
            _link(paths.bin / name, target)
        binaries[tool.name] = target
    # The Go caches take about 10 GB. An interrupted build does not get here, so the next one reuses them.
    if paths.go_work.exists():
        with step("removing the Go build cache"):
            shutil.rmtree(paths.go_work)
    return binaries


def find_or_ensure(paths: Paths, tools: Sequence[Tool]) -> None:
    """Provide client tools for a kind or external cluster.

    The order of preference is a tool that was compiled before, one on PATH, a prebuilt one, and compiling it.
    """
    for tool in tools:
        on_path = shutil.which(tool.name)
        if not missing(paths, (tool,)):
            ensure(paths, (tool,))
        elif on_path and Path(on_path).parent != paths.bin:
            _link(paths.bin / tool.name, Path(on_path))
        elif prebuilt.is_supported():
            _link(paths.bin / tool.name, prebuilt.install(paths, CLIENT_BUNDLE)[tool.name])
        else:
            ensure(paths, (tool,))


def missing(paths: Paths, tools: Sequence[Tool]) -> tuple[Tool, ...]:
    """Return the tools that have not been compiled. This checks only for existence, not integrity."""
    return tuple(tool for tool in tools if not checksum_file(paths.tool(tool.name, tool.version)).exists())


def checksum_file(binary: Path) -> Path:
    """Return the path of the file that records a binary's checksum."""
    return binary.with_name(binary.name + ".sha256")


def recipe(tool: Tool) -> str:
    """Return a digest of the tool's build settings and main package. A change forces a rebuild."""
    source = GO_SOURCES / f"{tool.name}.go"
    main = source.read_bytes() if source.exists() else b""
    settings = "\0".join((tool.module, tool.command, tool.ldflags, *tool.flags, *tool.files, ""))
    return hashlib.sha256(settings.encode() + main).hexdigest()


def is_intact(binary: Path, wanted_recipe: str) -> bool:
    """Return whether the binary exists, was built with this recipe and is unmodified.

    Hashing 150 MB takes 0.1 s, so the size and timestamps of a verified file are recorded to skip it next time.
    """
    recorded = checksum_file(binary)
    if not (binary.is_file() and recorded.is_file()):
        return False
    record = json.loads(recorded.read_text())
    stamp = _stamp(binary)
    if record.get("recipe") != wanted_recipe:
        return False
    if record.get("stamp") == stamp:
        return True
    if record.get("sha256") != sha256(binary):
        return False
    recorded.write_text(json.dumps({**record, "stamp": stamp}))
    return True


def sha256(path: Path) -> str:
    """Return the SHA-256 hex digest of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _stamp(path: Path) -> list[int]:
    stat = path.stat()
    # Unlike mtime, ctime cannot be reset by a program that modifies the file.
    return [stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns]


def _link(link: Path, target: Path) -> None:
    if link.is_symlink() and link.readlink() == target:
        return
    link.parent.mkdir(parents=True, exist_ok=True)
    temporary = link.with_name(f".{link.name}.{os.getpid()}")
    temporary.symlink_to(target)
    temporary.replace(link)


def _build_tool(paths: Paths, tool: Tool, target: Path) -> None:
    go = golang.find_or_install(paths)
    target.parent.mkdir(parents=True, exist_ok=True)
    for leftover in target.parent.glob(".build-*"):  # Left by a killed build. The caller holds the lock.
        shutil.rmtree(leftover)
    with (
        step(f"building {tool.name} {tool.version}") as current,
        tempfile.TemporaryDirectory(prefix=".build-", dir=target.parent) as scratch,
    ):
        work = Path(scratch)
        built = _build(go, tool, work, paths.go_work, current)
        module = _locate_module(tool, paths.go_work)
        for folder in tool.files:
            shutil.copytree(module / folder, target.parent / folder, dirs_exist_ok=True, copy_function=shutil.copyfile)
        # The checksum is written last, and a binary without one is never used.
        os.utime(built)
        digest = sha256(built)
        built.replace(target)
        record = {"sha256": digest, "recipe": recipe(tool), "stamp": _stamp(target)}
        checksum_file(target).write_text(json.dumps(record))
        current.note = f"{target.stat().st_size // 1_000_000} MB"


def _locate_module(tool: Tool, cache_dir: Path) -> Path:
    """Return the folder of the tool's module in Go's cache, where a capital letter such as K is written as !k."""
    escaped = "".join(f"!{char.lower()}" if char.isupper() else char for char in tool.module)
    return cache_dir / "pkg" / "mod" / f"{escaped}@v{tool.version}"


def _build(go: Path, tool: Tool, work: Path, cache_dir: Path, current: Step) -> Path:
    """Compile the tool in `work`. Go's caches are in `cache_dir`, so an interrupted build can continue."""
    env = {"CGO_ENABLED": "0", "GOFLAGS": "-mod=mod -buildvcs=false -modcacherw", "GOBIN": str(work),
           "GOPATH": str(cache_dir), "GOCACHE": str(cache_dir / "compiled")}  # fmt: skip
    build = ["-v", "-trimpath", "-ldflags", tool.ldflags, *tool.flags]
    progress = BuildProgress(current)
    if tool.command:
        env["GOFLAGS"] = "-buildvcs=false -modcacherw"
        argv = [str(go), "install", *build, f"{tool.command}@v{tool.version}"]
    else:
        current.note = "resolving modules"
        (work / "go.mod").write_text(go_mod(tool, _find_staging_modules(go, tool, env)))
        shutil.copy(GO_SOURCES / f"{tool.name}.go", work / "main.go")
        run_download([str(go), "list", "-deps", "."], progress.on_list_line, env=env, cwd=work)
        argv = [str(go), "build", *build, "-o", tool.name, "."]
    run_download(argv, progress.on_build_line, env=env, cwd=work)
    built = work / tool.name
    if not built.is_file():
        raise ClusterError(f"`go install {tool.command}` produced no program named {tool.name}: see versions.py")
    return built


class BuildProgress:
    """Turns Go's output into a progress note with the number of compiled packages."""

    def __init__(self, progress_step: Step) -> None:
        self._step = progress_step
        self._total = 0
        self._done = 0

    def on_list_line(self, text: str) -> None:
        """Handle a line of `go list -deps`, which is a download or a required package."""
        if not self._is_download(text):
            self._total += 1

    def on_build_line(self, text: str) -> None:
        """Handle a line of `go build -v`, which is a download or a package that is not cached."""
        if not self._is_download(text):
            self._done += 1
            total = f" of at most {self._total}" if self._total else ""
            self._step.note = f"{self._done}{total} packages compiled, now {text}"

    def _is_download(self, text: str) -> bool:
        if text.startswith("go: "):
            self._step.note = text.removeprefix("go: ")
        return text.startswith("go: ")


def _find_staging_modules(go: Path, tool: Tool, env: dict[str, str]) -> tuple[str, ...]:
    if tool is not KUBE:
        return ()
    run_download([str(go), "mod", "download", f"{tool.module}@v{tool.version}"], env=env)
    module_info = json.loads(run([str(go), "mod", "download", "-json", f"{tool.module}@v{tool.version}"], env=env))
    return staging_modules(Path(module_info["GoMod"]).read_text())
