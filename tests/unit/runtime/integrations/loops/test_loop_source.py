"""Tests which loops are rewritten, that they behave as before, and which of their variables are state."""

from __future__ import annotations

import ast
import textwrap
import traceback

import pytest

from disttrain_runtime.integrations.loops.source import loading, marks
from disttrain_runtime.integrations.loops.source.imports import find_imported_steps
from disttrain_runtime.integrations.loops.source.rewrite import rewrite_loops


def rewrite(source: str) -> ast.Module:
    tree = ast.parse(textwrap.dedent(source))
    rewrite_loops(tree, "id")
    return tree


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("for x in data:\n loss.backward()", [1]),
        ("while go:\n scaler.step(optimizer)", [1]),
        ("for e in r:\n one(e)\ndef one(e):\n for x in d:\n  self.opt.step()", [1, 4]),
        ("for e in r:\n train_one_epoch(model)", [1]),
        ("for x in d:\n scale(loss, optimizer)", [1]),
        ("for e in r:\n scheduler.step()\n model.train()\n save_checkpoint(loss, optimizer)", []),
        ("@torch.compile\ndef f():\n for x in d:\n  x.backward()", []),
        ("def f():\n for x in d:\n  yield x.backward()", []),
    ],
)
def test_training_loops_are_found(source: str, lines: list[int]) -> None:
    assert sorted(node.lineno for node in ast.walk(rewrite(source)) if isinstance(node, ast.With)) == lines


def test_steps_are_found_through_imports(tmp_path) -> None:
    step = "loss.backward(); opt.step()"
    (tmp_path / "models").mkdir()
    for name, source in {
        "main.py": "import os, procedure as p",
        "procedure.py": "from models import (\n create)\ndef one_pass(m): m.fitBatch()\ndef log_all(m): m.update()",
        "models/__init__.py": "",
        "models/gan.py": f"class M:\n def fitBatch(self): {step}\n def update(self): {step}",
        "models/saving.py": "def state_dict(): opt.step()  # without backward",
        "models/broken.py": f"{step}(",
        "unused.py": f"def other_pass(): {step}",
    }.items():
        (tmp_path / name).write_text(source)
    assert find_imported_steps(str(tmp_path / "main.py")) == {"fitBatch", "one_pass"}


@pytest.mark.torch
def test_next_in_another_file_is_counted_unless_compiled(monkeypatch) -> None:
    import torch

    source = b'''"""Text."""
from __future__ import annotations
def take(items): return next(items)
def forward(x): return take(x * n for n in (2, 3))
'''
    monkeypatch.setattr(marks, "advance", lambda _, text, __: text)
    monkeypatch.setattr(marks, "is_compiling", torch.compiler.is_dynamo_compiling)
    module = {}
    exec(loading.compile_rewritten(source, "model.py"), module)
    assert (module["__doc__"], module["forward"](1), module["take"](iter([5]))) == ("Text.", "items", 5)
    assert torch.compile(module["forward"], backend="eager", fullgraph=True)(torch.ones(())) == 2


def test_rewritten_loop_keeps_its_behavior_and_its_lines() -> None:
    source = """
        items = iter("ab")
        while (item := next(items, None)) is not None:
            for number in range(4):
                if number == 1:
                    continue
                if number == 3 and item == "a":
                    break
                train_step(f"{item}{number}")
            else:
                raise KeyError
    """
    seen = []
    with pytest.raises(KeyError) as raised:
        exec(compile(rewrite(source), "train.py", "exec"), {"train_step": seen.append})
    assert seen == ["a0", "a2", "b0", "b2", "b3"]
    assert traceback.extract_tb(raised.tb)[-1][:2] == ("train.py", 11)


@pytest.mark.torch
@pytest.mark.parametrize(
    ("body", "live"),
    [
        ("out = f(x); total += out", {"total"}),
        ("g(last); last = x", {"last"}),
        ("if x: best = x\n    g(best)", {"best"}),
        ("g([out for out in x]); out = x", set()),
        ("def h(): return scale\n    scale = h()", {"scale"}),
        ("try:\n        y = f(x)\n    except E:\n        g(y)", {"y", "E"}),
        ("with f() as y: g(y)", set()),
        ("result = x", {"result"}),
        ("kept = x\n    if x: break\n    kept = 0", set()),
    ],
)
def test_variables_that_are_read_again_are_live(body: str, live: set[str]) -> None:
    from disttrain_runtime.training_calls.loop_common.liveness import find_live_variables

    after = "g(result)" if "result" in body else "pass"
    assert find_live_variables(ast.parse(f"for x in data:\n    {body}\n{after}"))[1] - {"data", "f", "g"} == live
