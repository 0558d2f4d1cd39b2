"""The import hook of a forked rank."""

from __future__ import annotations

import builtins
import sys
import traceback
from dataclasses import dataclass
from types import ModuleType
from unittest.mock import Mock

import pytest

from disttrain_runtime.agent.forkserver.preload import Preloaded, watch_imports


def test_hook_stays_out_of_tracebacks(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch, pytest.raises(ModuleNotFoundError) as raised:
        patch.setattr(builtins, "__import__", builtins.__import__)
        watch_imports(Preloaded(), pytest.fail)
        import missing_package  # noqa: F401
    assert [frame.filename for frame in traceback.extract_tb(raised.tb)] == [__file__]


def test_frozen_exception_passes_through_hook(monkeypatch: pytest.MonkeyPatch) -> None:
    @dataclass(frozen=True)
    class FrozenError(ImportError):
        pass

    with monkeypatch.context() as patch, pytest.raises(FrozenError):
        patch.setattr(builtins, "__import__", Mock(side_effect=FrozenError))
        watch_imports(Preloaded(), pytest.fail)
        builtins.__import__("library")


def test_variable_set_before_library_imports_companion(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    conflicts: list[str] = []
    with monkeypatch.context() as patch:
        patch.setattr("disttrain_runtime.agent.forkserver.preload._has_started_training", lambda: False)
        patch.setattr(builtins, "__import__", lambda *_: None)
        watch_imports(Preloaded(reads={"accelerate": {}, "deepspeed": {"DS_ACCELERATOR": None}}), conflicts.append)
        builtins.__import__("deepspeed", {"__name__": "accelerate.state"})
    assert conflicts == ["the program changes DS_ACCELERATOR before it imports deepspeed"]


def test_import_works_while_torch_is_half_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    name = "torch.distributed.distributed_c10d"
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, name, ModuleType(name))
        patch.setattr(builtins, "__import__", builtins.__import__)
        watch_imports(Preloaded(), pytest.fail)
        imported = builtins.__import__("traceback")
    assert imported is traceback
