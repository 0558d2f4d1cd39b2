"""Tests the order of the listeners around an optimizer's step."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

import disttrain_runtime
from disttrain_runtime.torch_compat.updates import AfterUpdate, BeforeUpdate, add_update_listener

pytestmark = pytest.mark.torch


def test_order_does_not_depend_on_registration():
    calls = []

    def record(name):
        return lambda *_: calls.append(name)

    optimizer = torch.optim.SGD([torch.ones(1)])
    optimizer.register_step_pre_hook(record("own pre-hook"))
    optimizer.register_step_post_hook(record("own post-hook"))
    with ExitStack() as stack:
        stack.enter_context(register_optimizer_step_post_hook(record("global post-hook")))
        for position in reversed([*BeforeUpdate, *AfterUpdate]):
            stack.callback(add_update_listener(position, record(position.name)))
        stack.enter_context(register_optimizer_step_pre_hook(record("global pre-hook")))
        optimizer.step(record("update"))
    assert calls == [
        *("VERIFICATION", "OBSERVER", "LOOP", "STRATEGY", "REPEATS", "SNAPSHOT"),
        *("global pre-hook", "own pre-hook", "update", "own post-hook"),
        *("VERIFICATION", "REPEATS", "SNAPSHOT", "GROUP_CHECK", "OBSERVER", "LOOP"),
        "global post-hook",
    ]


def test_listener_can_remove_itself():
    calls = []
    optimizer = torch.optim.SGD([torch.ones(1)])
    remove_first = add_update_listener(AfterUpdate.SNAPSHOT, lambda _: remove_first())
    remove_second = add_update_listener(AfterUpdate.SNAPSHOT, calls.append)
    optimizer.step()
    remove_second()
    optimizer.step()
    assert calls == [optimizer]


def test_one_module_registers_our_hooks():
    root = Path(disttrain_runtime.__file__).parent
    users = [path for path in root.rglob("*.py") if re.search(r"register_\w*step_(pre|post)_hook", path.read_text())]
    # hooks.py adds none of the runtime's own. It puts back those of the script after a recovery.
    assert sorted(users) == [root / "torch_compat/hooks.py", root / "torch_compat/updates.py"]
