"""The three levels of tests, and their parts: which tests each part runs, and what it needs.

`make test` runs the unit tests and those marked `quick`. `make test-integration` runs one case of every other feature
and the unit tests marked `exhaustive`. The two together are what CI runs. `make test-all` runs every case.

A part should take at most 35 minutes on two cores. Each folder has one part that takes the files that no other part
names, so a new test file needs no entry here.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from dev.cluster.paths import REPOSITORY

TESTS = REPOSITORY / "tests"


@dataclass(frozen=True)
class Selection:
    """The tests of one pytest session.

    Attributes:
        files: The files to collect.
        markers: An expression for `pytest -m`.
        options: Further pytest options.
    """

    files: frozenset[Path]
    markers: str = ""
    options: tuple[str, ...] = ("--dist=worksteal",)


@dataclass(frozen=True)
class Stack:
    """The versions that tests run on. A test that has passed on one stack must still run on the others.

    Attributes:
        name: The name of the stack's record.
        env: Variables for the tests and for the make targets.
        before: The make targets that provide the stack.
        after: The make targets that remove it.
        venv: The virtual environment of the tests.
        is_pinned: Whether the code determines the versions, without which earlier results prove nothing.
    """

    name: str = "locked"
    env: Mapping[str, str] = field(default_factory=dict)
    before: tuple[str, ...] = ()
    after: tuple[str, ...] = ()
    venv: str = ".venv"
    is_pinned: bool = True


@dataclass(frozen=True)
class Part:
    """Pytest sessions that run one after another, with the layer, stack, images and nodes that they need."""

    selections: list[Selection]
    layer: Literal["check", "local", "server", "cluster"] = "local"
    stack: Stack = field(default_factory=Stack)
    images: tuple[str, ...] = ("operator", "demo", "trainer", "stock")
    nodes: int = 2


def find_files(folder: str, names: str = "*") -> frozenset[Path]:
    """Return the files test_NAME.py below a folder of tests/, for patterns that are separated by spaces."""
    return frozenset(path for name in names.split() for path in (TESTS / folder).rglob(f"test_{name}.py"))


def _find_quick_files(files: frozenset[Path]) -> frozenset[Path]:
    """Return the files that have quick tests. Collecting the others would import their libraries for nothing."""
    return frozenset(path for path in files if path in _UNIT or "mark.quick" in path.read_text())


def _select_server(files: frozenset[Path], markers: str = "") -> Selection:
    return Selection(files, markers, ("--dist=loadgroup",))


def _select_cluster(files: frozenset[Path], markers: str = "not disruptive") -> Selection:
    # Each training job keeps a core busy.
    return Selection(files, markers, ("-n2", "--maxschedchunk=1"))


def _assign_files(candidates: Mapping[str, frozenset[Path]]) -> dict[str, frozenset[Path]]:
    """Give each file to the first part that asks for it."""
    assigned: dict[str, frozenset[Path]] = {}
    for name, files in candidates.items():
        assigned[name] = files.difference(*assigned.values())
    return assigned


_CLUSTER = find_files("e2e")
_SERVER = find_files("integration/apiserver") | find_files("integration/release") | find_files("integration/helm")
_LOCAL = find_files(".") - _CLUSTER - _SERVER
_FIRST_CASES = "not more and not accuracy"
_UNIT = find_files("unit")
_EXHAUSTIVE = frozenset(path for path in _UNIT if "mark.exhaustive" in path.read_text())
_QUICK_CASES = f"quick and {_FIRST_CASES}"
_OTHER_CASES = f"not quick and {_FIRST_CASES}"


def _select_all_cluster(markers: str) -> list[Selection]:
    return [
        _select_cluster(_CLUSTER, f"not disruptive and {markers}"),
        Selection(_CLUSTER, f"disruptive and {markers}", ("-n0",)),
    ]


QUICK_PARTS = {
    "check": Part([], "check"),
    "server": Part([Selection(_find_quick_files(_SERVER), _QUICK_CASES, ("-n0",))], "server"),
    # Unit tests hardly wait, and each further worker imports all of them.
    "local": Part(
        [Selection(_find_quick_files(_LOCAL), _QUICK_CASES, ("-nauto", "--maxprocesses=4", "--dist=worksteal"))]
    ),
    # The demo leaves this cluster behind.
    "cluster": Part(
        [Selection(_find_quick_files(_CLUSTER), _QUICK_CASES, ("-n0",))],
        "cluster",
        images=("operator", "demo"),
        nodes=1,
    ),
}
"""The parts of `make test`."""

INTEGRATION_PARTS = {
    # Each pytest worker would start an API server of its own.
    "server": Part([Selection(_SERVER, _OTHER_CASES, ("-n0",))], "server"),
    "local": Part([Selection(_LOCAL - _UNIT | _EXHAUSTIVE, _OTHER_CASES)]),
    "cluster": Part(_select_all_cluster(_OTHER_CASES), "cluster"),
}
"""The parts of `make test-integration`."""

_LOCAL_FILES = _assign_files(
    {
        "unit": _LOCAL
        - find_files("integration/gloo")
        - find_files("integration/gpu")
        - find_files("integration/local"),
        "recovery": find_files("integration/gloo/recovery"),
        "accuracy": find_files("integration/gloo", "stale_accuracy"),
        "meshes": find_files("integration/gloo", "matrix hub_models export"),
        "strategies": find_files("integration/gloo"),
        "frameworks": find_files("integration/local", "transformers lightning"),
        "state": find_files("integration/local", "data_position forward_state fallback memory_format trackers"),
        "sharding": find_files("integration/local", "shard*"),
        "storage": find_files("integration/local", "bucket remote_storage full_volume file_sets rejected_checkpoints"),
        "hub": find_files("integration/local", "hub_table"),
        "verify": find_files("integration/local", "verify"),
        "scripts": find_files("integration/local"),
        "gpu-recovery": find_files("integration/gpu", "recovery transfer failed_collectives"),
        "gpu": find_files("integration/gpu"),
    }
)
_IMAGE_FILES = find_files("e2e", "images run")
_STRATEGY_FILES = find_files("e2e", "strategies")
_TORCH_FILES = (
    find_files("integration/gloo/strategies")
    | find_files("integration/gloo/recovery", "restart_from_memory timeouts")
    | find_files("unit/runtime/distributed")
)
_FRAMEWORK_KILLS = Selection(_LOCAL_FILES["frameworks"], options=("-k", "test_version_restarts_from_memory and locked"))
_TORCH_SELECTIONS = {
    # The strategies run in a `Task`, which needs torch 2.14.
    "2.8": [_FRAMEWORK_KILLS],
    "2.14": [Selection(_TORCH_FILES, _FIRST_CASES), _FRAMEWORK_KILLS],
    "2.16": [Selection(_TORCH_FILES, _FIRST_CASES), _FRAMEWORK_KILLS],
}
_KUBERNETES = Stack(
    "kubernetes-1.37",
    {"DISTTRAIN_KUBERNETES": "1.37", "TORCH_VARIANT": "cuda"},
    before=("cluster-down",),
    after=("cluster-down",),
)

ALL_PARTS = {
    "check": QUICK_PARTS["check"],
    "server": Part([_select_server(_SERVER)], "server"),
    **{name: Part([Selection(files)]) for name, files in _LOCAL_FILES.items()},
    "cluster": Part([_select_cluster(_CLUSTER - _IMAGE_FILES - _STRATEGY_FILES)], "cluster"),
    "cluster-strategies": Part([_select_cluster(_STRATEGY_FILES)], "cluster"),
    "cluster-faults": Part([Selection(_CLUSTER, "disruptive", ("-n0",))], "cluster"),
    "cluster-images": Part(
        [_select_cluster(_IMAGE_FILES)],
        "cluster",
        images=("operator", "trainer", "stock", "stock-oldest", "stock-newest"),
    ),
    **{
        f"torch-{version}": Part(
            selections,
            stack=Stack(f"torch-{version}", before=("other-venv", f"TORCH=torch=={version}.*"), venv=".venv/other"),
        )
        for version, selections in _TORCH_SELECTIONS.items()
    },
    "lowest": Part(
        [
            Selection(
                find_files("unit/cli")
                | find_files("unit/sdk")
                | find_files("unit/local")
                | find_files("unit/runtime/task_loop", "entrypoint")
                | find_files("integration/cli"),
                _FIRST_CASES,
            ),
            Selection(
                find_files("integration/local", "run"), options=("-n0", "-k", "rerun_resumes_only_the_same_task")
            ),
        ],
        stack=Stack("lowest", before=("lowest-venv",), venv=".venv/other"),
    ),
    "server-1.37": Part(
        [
            _select_server(_SERVER, _FIRST_CASES),
            _select_server(find_files("integration/apiserver", "pod_groups upgrade"), "more"),
        ],
        "server",
        _KUBERNETES,
    ),
    "cluster-1.37": Part(
        [
            *_select_all_cluster(_FIRST_CASES),
            # The test of an injected sidecar needs MutatingAdmissionPolicy, which 1.34 does not serve as v1.
            _select_cluster(find_files("e2e", "pod_template"), "more and not disruptive"),
        ],
        "cluster",
        _KUBERNETES,
    ),
    # A part on a stack that is not pinned runs only if it is named, because it can fail on unchanged code.
    "newest": Part(
        [Selection(_LOCAL, f"torch and {_FIRST_CASES}")],
        stack=Stack("newest", before=("newest-venv",), venv=".venv/other", is_pinned=False),
    ),
}
"""The parts of `make test-all`."""


@dataclass(frozen=True)
class Level:
    """The parts of one make target, and the names of those that run at the same time, before the others."""

    parts: Mapping[str, Part]
    concurrent: frozenset[str] = frozenset()


LEVELS = {
    "quick": Level(QUICK_PARTS, frozenset(QUICK_PARTS)),
    # Local jobs and pods both need the CPU. Together on two slow cores, they take minutes to import their libraries.
    "integration": Level(INTEGRATION_PARTS, frozenset({"server", "cluster"})),
    # These parts replace the cluster and the second virtual environment.
    "all": Level(ALL_PARTS),
}
