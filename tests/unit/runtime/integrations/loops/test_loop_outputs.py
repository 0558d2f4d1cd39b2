"""Tests which folders of a set-up a later start may join with its own."""

import atexit
import os
import sys
from types import SimpleNamespace

import pytest
import torch

from disttrain_contract import env
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.instrumentation.set_up.record import ProgramStart
from disttrain_runtime.integrations.loops.outputs import OutputFiles
from disttrain_runtime.rank import training_start

pytestmark = pytest.mark.torch


def test_folder_of_compiler_is_not_recorded(tmp_path, monkeypatch):
    monkeypatch.setenv(env.JOB_DIR, str(tmp_path))
    monkeypatch.setattr(training_start, "_listeners", [])
    monkeypatch.setattr(atexit, "register", lambda function: function)
    files = OutputFiles(ProgramStart(["python", "train.py"], is_agents_child=True))
    try:
        for module, name in (("__main__", "run-1"), ("torch._inductor.debug", "kernels-1")):
            exec("os.makedirs(path)", {"__name__": module, "os": os, "path": tmp_path / name})
    finally:
        files.close()
    session = SimpleNamespace(group=SoloGroup(0, 1, torch.device("cpu")))
    files.restore(session, sys._getframe(), [], None, is_continued=False)
    assert list(files.capture().names.values()) == [str(tmp_path / "run-1")]
