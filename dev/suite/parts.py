"""The levels of tests and their parts: the pytest arguments of each part, and what it needs.

A test's folder selects its part, and its marker selects its level. A new test therefore needs no entry here.

| Marker | Runs in |
|---|---|
| `quick`, or none in tests/unit | `make test` and `make test-all` |
| none, or `slow` in tests/unit | `make test-all` |
| `release` | `make test-release` |
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

from dev.cluster.paths import REPOSITORY


@dataclass(frozen=True)
class Selection:
    """The tests of one pytest session.

    Attributes:
        paths: Folders, files or test IDs, relative to the repository.
        markers: An expression for `pytest -m`.
        options: Further pytest options.
        ignored: The paths to leave out.
        venv: The virtual environment of this session, if it is not that of the part's stack.
    """

    paths: tuple[str, ...]
    markers: str = ""
    options: tuple[str, ...] = ("--dist=worksteal",)
    ignored: tuple[str, ...] = ()
    venv: str | None = None


@dataclass(frozen=True)
class Stack:
    """The versions that tests run on. The default is the locked ones.

    Attributes:
        env: Variables for the tests and for the make targets.
        before: The make targets that provide the stack.
        after: The make targets that remove it.
        venv: The virtual environment of the tests.
    """

    env: Mapping[str, str] = field(default_factory=dict)
    before: tuple[str, ...] = ()
    after: tuple[str, ...] = ()
    venv: str = ".venv"


@dataclass(frozen=True)
class Part:
    """Pytest sessions that run one after another, with what they need.

    Attributes:
        selections: The sessions. A part without any only runs the make targets of its stack.
        needs: The part of Kubernetes that must be there.
        stack: The versions.
        images: The images to load into the cluster.
        nodes: The number of nodes of the cluster.
    """

    selections: list[Selection]
    needs: Literal["server", "cluster"] | None = None
    stack: Stack = field(default_factory=Stack)
    images: tuple[str, ...] = ("operator", "demo", "trainer", "stock")
    nodes: int = 2


@dataclass(frozen=True)
class Level:
    """The parts of one make target, and the names of the parts that run at the same time, after the others."""

    parts: Mapping[str, Part]
    concurrent: frozenset[str] = frozenset()


_SERVER = ("tests/integration/apiserver", "tests/integration/helm", "tests/integration/release")
_GLOO = ("tests/integration/gloo",)
_LOCAL = ("tests/integration/local",)
_GPU = ("tests/integration/gpu",)
_CLUSTER = ("tests/e2e",)
_REAL_LAYERS = (*_SERVER, *_GLOO, *_LOCAL, *_GPU, *_CLUSTER)
_SLOW_UNITS = (
    "tests/unit/operator/core/test_hidden_causes.py",
    "tests/unit/operator/core/test_simulation.py",
    "tests/unit/operator/reconciler/test_crash_points.py",
    "tests/unit/operator/reconciler/test_failed_start.py",
    "tests/unit/operator/reconciler/test_scale.py",
    "tests/unit/runtime/agent/watchdog/test_monitor.py",
    "tests/unit/runtime/recovery/test_buffers.py",
    "tests/unit/runtime/recovery/test_library_generators.py",
    "tests/unit/runtime/recovery/test_optimizer_state.py",
    "tests/unit/runtime/recovery/test_pod_memory.py",
    "tests/unit/runtime/recovery/test_snapshot.py",
    "tests/unit/runtime/test_declared_patches.py",
    "tests/unit/sdk/test_logs.py",
)
"""`make test` leaves these to `make test-all`, without importing them."""

_ALL = "not release"
_FAST = "not slow and not release"
_QUICK = "quick and not release"
_SERIAL = ("-n0",)


def _select_quick(folders: tuple[str, ...]) -> list[Selection]:
    """Select only the files that have quick tests. Collecting the others would import their libraries for nothing."""
    files = sorted(path for folder in folders for path in (REPOSITORY / folder).rglob("test_*.py"))
    marked = tuple(str(path.relative_to(REPOSITORY)) for path in files if "mark.quick" in path.read_text())
    return [Selection(marked, _QUICK, _SERIAL)]


def _select_cluster(markers: str) -> list[Selection]:
    return [
        # Each training job keeps a core busy.
        Selection(_CLUSTER, f"not disruptive and {markers}", ("-n2", "--maxschedchunk=1")),
        Selection(_CLUSTER, f"disruptive and {markers}", _SERIAL),
    ]


def _use_torch(version: str) -> Stack:
    return Stack(before=("other-venv", f"TORCH=torch=={version}.*"), venv=".venv/other")


_CHECK = Part([], stack=Stack(before=("check",)))

_QUICK_PARTS = {
    "lint": Part([], stack=Stack(before=("lint",))),
    # Unit tests hardly wait, and each further worker imports all of them.
    "unit": Part([Selection(("tests/unit",), _FAST, ("-nauto", "--maxprocesses=4", "--dist=worksteal"), _SLOW_UNITS)]),
    "gloo": Part(_select_quick(_GLOO)),
    "local": Part(_select_quick(_LOCAL)),
    "server": Part(_select_quick(_SERVER), "server"),
    # The demo leaves this cluster behind.
    "cluster": Part(_select_quick(_CLUSTER), "cluster", images=("operator", "demo"), nodes=1),
}

_CLIENTS = Selection(
    (
        f"{_LOCAL[0]}/test_transformers.py::test_repeated_steps_are_logged_evaluated_and_saved_once",
        f"{_LOCAL[0]}/test_lightning.py::test_steps_since_the_snapshot_are_repeated",
        f"{_LOCAL[0]}/test_loops.py::test_steps_since_the_snapshot_are_repeated",
        f"{_LOCAL[0]}/test_protect.py::test_kills_in_and_after_the_block",
    )
)
_INSTALLED_TORCH = Selection(("tests/integration/runtime/test_installed_torch.py",), options=_SERIAL)
_TASKS = Selection(
    (
        f"{_LOCAL[0]}/test_next_job.py::test_rerun_resumes_only_the_same_task",
        f"{_LOCAL[0]}/test_verify.py::test_long_task_is_stopped_and_identical",
    )
)


def _use_old_torch(version: str, *selections: Selection) -> Part:
    """Run only the workers on a torch that has no build for the Python of the CLI and of the shared fixtures."""
    venv = f".venv/torch-{version}"
    env = {"TEST_WORKER_PYTHON": str(REPOSITORY / venv / "bin/python")}
    return Part(
        [replace(_INSTALLED_TORCH, options=(*_SERIAL, "--noconftest"), venv=venv), *selections],
        stack=Stack(env, before=("oldest-venv", f"OLD_TORCH={version}")),
    )


_ALL_PARTS = {
    "check": _CHECK,
    "unit": Part([Selection(("tests",), _ALL, ignored=_REAL_LAYERS)]),
    "gloo": Part([Selection(_GLOO, _ALL)]),
    "local": Part([Selection(_LOCAL, _ALL)]),
    "gpu": Part([Selection(_GPU, _ALL)]),
    "server": Part([Selection(_SERVER, _ALL, ("--dist=loadgroup",))], "server"),
    "cluster": Part(_select_cluster(_ALL), "cluster"),
}

_KUBERNETES_1_37 = Stack(
    {"DISTTRAIN_KUBERNETES": "1.37", "TORCH_VARIANT": "cuda"}, before=("cluster-down",), after=("cluster-down",)
)
_CLI_TESTS = (
    "tests/unit/cli",
    "tests/unit/sdk",
    "tests/unit/local",
    "tests/unit/runtime/task/loop/test_entrypoint.py",
    "tests/integration/cli",
)

_RELEASE_PARTS = {
    "libraries": Part([Selection(("tests",), "release", ignored=(*_SERVER, *_CLUSTER))]),
    "recipes": Part([], stack=Stack(before=("compatibility",))),
    "oldest-torch": _use_old_torch("2.8", _CLIENTS),
    # A `Task` needs torch 2.14.
    "torch-2.14": _use_old_torch("2.14", _TASKS, _CLIENTS),
    "torch-2.15": Part([_INSTALLED_TORCH, _CLIENTS, *_select_quick(_GLOO)], stack=_use_torch("2.15")),
    "lowest": Part(
        [Selection(_CLI_TESTS, _FAST), Selection(_LOCAL, options=("-n0", "-k", "rerun_resumes_only_the_same_task"))],
        stack=Stack(before=("lowest-venv",), venv=".venv/other"),
    ),
    # Nothing pins these versions, so this part can fail on unchanged code.
    "newest": Part(
        [Selection(("tests",), f"torch and {_FAST}", ignored=(*_SERVER, *_CLUSTER))],
        stack=Stack(before=("newest-venv",), venv=".venv/other"),
    ),
    "server-1.37": Part([Selection(_SERVER, options=("--dist=loadgroup",))], "server", _KUBERNETES_1_37),
    "cluster-1.37": Part(
        _select_cluster("cluster"),
        "cluster",
        _KUBERNETES_1_37,
        images=("operator", "demo", "trainer", "stock", "stock-oldest", "stock-newest"),
    ),
}

LEVELS = {
    "quick": Level(_QUICK_PARTS, frozenset(_QUICK_PARTS)),
    "all": Level(_ALL_PARTS),
    "release": Level(_RELEASE_PARTS),
}
