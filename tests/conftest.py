"""Configuration and fixtures for all tests."""

from __future__ import annotations

import gc
import importlib
import multiprocessing
import os
import resource
import signal
import sys
import zlib
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import settings

from dev.access import environment

sys.path.insert(0, str(Path(__file__).parent))  # Lets tests import `support`.
os.environ.setdefault("OMP_NUM_THREADS", "1")  # As in the Makefile, because parallel tests share the cores.
os.environ.setdefault("_DISTTRAIN_VOLUME_WAIT_SECONDS", "0")  # A test that expects a save to wait sets its own limit.
# Some mirrors of the Hub recommend a timeout of many years, on which the selector of httpcore2 overflows.
if int(os.environ.get("HF_HUB_ETAG_TIMEOUT", "0")) > 86_400:
    os.environ["HF_HUB_ETAG_TIMEOUT"] = "86400"

# Some tests run 64 ranks as threads of one process, which takes more than a user's default of 1,024 open files.
_soft_limit, _hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (max(_soft_limit, min(_hard_limit, 16_384)), _hard_limit))

# Hypothesis has no deadline, because a busy machine is not a failure, and draws the same examples in every run. `make
# explore` draws new ones.
settings.register_profile("gate", deadline=None, derandomize=True)
settings.register_profile("explore", deadline=None, max_examples=3_000)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "gate"))


@pytest.fixture(scope="session")
def kubeconfig() -> Path:
    """Return the kubeconfig of the cluster that the `make` targets use."""
    path = Path(environment()["KUBECONFIG"])
    if not path.exists():
        pytest.fail(f"no cluster: {path} does not exist; run `make cluster-up` first (make test does)")
    return path


# A background job inherits an ignored SIGINT, and nohup an ignored SIGHUP. Tests that send these signals would hang.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shard", type=_parse_shard, default=(1, 1), help="run one share of the cases, such as 2/6")


def _parse_shard(text: str) -> tuple[int, int]:
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return number, count


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(importlib.import_module("support.suppressed_errors"))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from traversing the imported modules, during collection and in every test."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_unconfigure() -> None:
    gc.unfreeze()  # Triton would report the frozen objects as leaks at exit.


def pytest_collection_finish() -> None:
    # A process has one fork server, and the benchmark modules set their own list when their tests are collected.
    multiprocessing.set_forkserver_preload(["tests.preload"])


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select the tests of the shard by their IDs, and assign them to workers.

    With `--dist loadgroup`, disruptive cluster tests run one after another, and the API server tests of one file share
    their fixtures.
    """
    number, count = config.getoption("shard")
    items[:] = [item for item in items if zlib.crc32(item.nodeid.encode()) % count == number - 1]
    for item in items:
        if item.get_closest_marker("disruptive"):
            item.add_marker(pytest.mark.xdist_group("disruptive"))
        elif item.get_closest_marker("server") and not item.get_closest_marker("cluster"):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))


@pytest.fixture
def without_opacus(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide Opacus if another test has imported it, because the runtime then treats the program as private."""
    monkeypatch.delitem(sys.modules, "opacus", raising=False)
