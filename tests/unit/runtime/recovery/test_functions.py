"""A function or a hook that training creates is restored exactly, or else makes the state incomplete."""

import functools
import importlib
import json
import os
import sys
import threading
import types
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_hook
from torch.nn.utils import prune
from torch.optim.lr_scheduler import CyclicLR, LambdaLR

from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.tracking import functions
from disttrain_runtime.recovery.tracking.encoding import Encoded
from support.harness.tracked_state import Process

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("without_library_search")]
untracked_calls = []


class Script:
    def __init__(self):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.layer = self.model[0]
        self.first = self.add_shift(1)
        self.scheduler, self.scale, self.shift, count = None, abs, abs, 0

        def count_up():
            nonlocal count
            count += 1

        self.count_up, self.make_reader = count_up, lambda: lambda value: value * count

    def add_shift(self, shift):
        return self.layer.register_forward_hook(lambda _, __, output: output + shift)

    def halve(self, *arguments):
        return arguments[-1] / 2

    def train(self):
        self.count_up()
        self.optimizer.zero_grad()
        self.shift(self.scale(self.model(torch.ones(2)))).sum().backward()
        self.optimizer.step()
        if self.scheduler:
            self.scheduler.step()
        return [parameter.tolist() for parameter in self.model.parameters()]


def start():
    script = Script()
    optimizers = [script.optimizer]
    process = Process(lambda: script, models={"model": script.model}, get_optimizers=lambda: optimizers)
    return script, process


def save_after(change):
    script, process = start()
    process.state.find_problems(1)
    result = change(script)
    script.train()
    return script, process, process.save(), result


def resume(old, export, prepare=lambda _: None, **options):
    script, process = start()
    prepare(script)
    script.model.load_state_dict(old.model.state_dict())
    script.optimizer.load_state_dict(old.optimizer.state_dict())
    return script, process, process.load(export, **options)


def make_meter(total=1):
    def add(value):
        nonlocal total
        total += 1
        return value

    return add, lambda value: value / total


def share_a_counter(s):
    s.scale, s.shift = make_meter()


def assign_forward(s):
    inner = s.layer.forward
    s.layer.forward = lambda rows: inner(rows).tanh()


def assign_method(s):
    s.layer.forward = types.MethodType(lambda self, rows, *, factor=3: rows @ self.weight * factor + self.bias, s.layer)


def recurse(s):
    def power(value, count=2):
        power.calls += 1
        return power(value * 0.5, count - 1) if count else value / power.calls

    power.calls = 0
    s.scale = power


def warm_up(s):
    from transformers.optimization import get_linear_schedule_with_warmup

    s.scheduler = get_linear_schedule_with_warmup(s.optimizer, 2, 10)


def begin_phase(s):
    s.optimizer = torch.optim.SGD(s.model.parameters(), 0.3)
    s.optimizer.register_step_post_hook(lambda *_: s.layer.weight.data.mul_(0.9))
    s.scheduler = LambdaLR(s.optimizer, lambda count: 0.8**count)


def order_hooks(s):
    for factor in (2, 3):
        s.layer.register_forward_hook(lambda _, __, output, factor=factor: output * factor - 1, prepend=True)
    s.layer.register_forward_hook(lambda _, __, keywords, output: output.sin(), with_kwargs=True)


def hook_new_module(s):
    s.model.append(nn.Tanh())
    s.model[-1].register_forward_hook(lambda _, __, output: output * 3)


def freeze_hooked(s):
    s.layer.bias.register_hook(torch.sign)
    s.layer.bias.requires_grad = False


def scale_loss(s):
    s.scaler = torch.amp.GradScaler("cpu", init_scale=2)
    s.scaler.scale(torch.ones(()))

    def scale(output):
        s.scaler.update(s.scaler.get_scale() + 1)
        return s.scaler.scale(output)

    s.scale = scale


def weigh_by_metric(s):
    from torchmetrics import MaxMetric, MeanMetric, MetricCollection

    s.metrics = MetricCollection([MeanMetric(), MaxMetric()])

    def scale(output):
        s.metrics.update(output.detach())
        return output * sum(s.metrics.compute().values())

    s.scale = scale


def cycle_rate(s):
    s.scheduler = CyclicLR(s.optimizer, 0.01, 0.1, 2, cycle_momentum=False)


def decay_edges(s):
    s.edges = torch.ones(2)
    s.graph = torch.sparse_coo_tensor([[0, 1], [1, 0]], s.edges, check_invariants=True)
    s.shift = lambda output: s.edges.mul_(0.9)[0] + s.graph @ output


CARRIED = {
    "sparse tensor with shared values": decay_edges,
    "scheduler with its own function": cycle_rate,
    "loss scaler": scale_loss,
    "metrics": pytest.param(weigh_by_metric, marks=pytest.mark.slow),
    "lambda": lambda s: setattr(s, "scheduler", LambdaLR(s.optimizer, lambda count: 0.8**count)),
    "schedule of transformers": pytest.param(warm_up, marks=pytest.mark.slow),
    "optimizer with a scheduler": begin_phase,
    "shared cell": share_a_counter,
    "cell of the set-up": lambda s: setattr(s, "scale", s.make_reader()),
    "recursion": recurse,
    "activation": lambda s: setattr(s, "scale", nn.functional.gelu),
    "forward": assign_forward,
    "forward as a method": assign_method,
    "mask": lambda s: s.layer.weight.register_hook(torch.eye(2).mul) and None,
    "function of torch": lambda s: s.layer.bias.register_hook(torch.sign) and None,
    "partial": lambda s: s.layer.bias.register_hook(functools.partial(torch.clamp, min=0.2)) and None,
    "bound method": lambda s: s.layer.register_forward_hook(s.halve) and None,
    "backward": lambda s: s.model[1].register_full_backward_hook(lambda _, into, __: (into[0] * 2,)) and None,
    "step": lambda s: s.optimizer.register_step_post_hook(lambda *_: s.layer.weight.data.mul_(0.9)) and None,
    "order and options": order_hooks,
    "removed": lambda s: s.first.remove(),
    "new module": hook_new_module,
    "frozen": freeze_hooked,
}


@pytest.mark.parametrize("is_repeated", [False, True], ids=["skipped", "repeated"])
@pytest.mark.parametrize("change", CARRIED.values(), ids=CARRIED)
def test_change_survives_two_recoveries(change, is_repeated):
    old, process, export, _ = save_after(change)
    assert process.state.find_problems(2) == {}
    for _ in range(2):
        new, process, lost = resume(old, export, change if is_repeated else lambda _: None)
        assert lost == {}
        assert [new.train(), new.train()] == [old.train(), old.train()]
        assert process.state.find_problems(3) == {}
        export = process.save()


def remove_itself(s):
    def once(gradient):
        calls.append(1)
        if len(calls) == 3:
            handle.remove()
        return gradient * 5

    calls = []
    handle = s.layer.weight.register_hook(once)
    s.handles = []


def keep_many(s):
    s.handles = [s.layer.bias.register_hook(torch.sin) for _ in range(300)]
    s.handles[7].remove()


def keep_with_options(s):
    s.handles = [s.layer.register_forward_hook(lambda *all_, n=n: all_[-1] * n - 1, prepend=n > 2) for n in (2, 3, 4)]
    del s.handles[1]


def renew(s):
    s.first.remove()
    s.first = s.add_shift(3)
    s.handles = [s.first]


@pytest.mark.parametrize("is_repeated", [False, True], ids=["skipped", "repeated"])
@pytest.mark.parametrize("change", [remove_itself, keep_many, keep_with_options, renew])
def test_copied_handle_removes_the_copied_hook(change, is_repeated):
    old, process, export, _ = save_after(change)
    assert process.state.find_problems(2) == {}
    for _ in range(2):
        new, process, lost = resume(old, export, change if is_repeated else lambda _: None)
        assert lost == {} and new.train() == old.train()
        export = process.save()
    for handle in (*old.handles, *new.handles):
        handle.remove()
    assert [new.train(), new.train()] == [old.train(), old.train()]


def test_renewed_hook_without_a_copy_keeps_its_own_handle():
    def change(s):
        s.first.remove()
        s.first = s.add_shift(threading.Thread())

    script, process = start()
    change(script)
    new, _, lost = resume(script, process.save())
    new.first.remove()
    assert lost == {} and not new.layer._forward_hooks


@pytest.mark.parametrize("misfit", [Deviation.INCOMPLETE, Deviation.CHOSEN], ids=["same script", "edited"])
def test_hook_that_was_removed_before_the_save_is_removed_again(misfit):
    old, _, export, _ = save_after(lambda s: s.layer.register_forward_hook(s.halve).remove())
    new, _, lost = resume(old, export, CARRIED["bound method"], misfit=misfit)
    assert lost == {} and (new.train() == old.train()) == (misfit is Deviation.INCOMPLETE)


def keep_one_half(s):
    s.scale, other = make_meter()
    return other


def assign_in_frame(s):
    def run():
        for step in range(1, 3):
            s.scale = lambda value: value * step  # noqa: B023
            yield

    next(frame := run())
    return frame


def build_from_text(s):
    s.scale = eval("lambda value: value * 7")


def use_untracked_global(s):
    s.scale = lambda value: untracked_calls.append(1) or value


def keep_handle_of_new_module(s):
    s.model.append(nn.Tanh())
    return s.model[-1].register_forward_hook(lambda *_: None)


REFUSED = {
    "cell of another function": keep_one_half,
    "cell of a frame": assign_in_frame,
    "no source": build_from_text,
    "global": use_untracked_global,
    "handle out of reach": lambda s: s.layer.register_forward_hook(s.halve),
    "handle of a new module": keep_handle_of_new_module,
    "kept forward": lambda s: setattr(s, "unwrapped", s.layer.forward),
    "pruning": lambda s: prune.identity(s.layer, "bias"),
    "library": lambda s: setattr(s, "run", functools.partial(os.getenv, "HOME")),
}


@pytest.mark.parametrize("change", REFUSED.values(), ids=REFUSED)
def test_inexact_copy_makes_the_state_incomplete(change):
    _, process, export, _held = save_after(change)
    assert Deviation.INCOMPLETE in export.losses.values()
    assert Deviation.INCOMPLETE in process.state.find_problems(2).values()


PATCHING_LIBRARY = """
import functools

class Damper:
    def __init__(self, module):
        inner = module.forward
        self.forward = module.forward = functools.wraps(inner)(lambda rows: inner(rows) / 2)

class Clipper:
    def __init__(self, parameter):
        self.parameters, self.hook = [parameter], self.clip
        parameter.register_hook(self.hook)

    def clip(self, gradient):
        return gradient / 2

class Shrinker:
    def __init__(self, optimizer):
        self.optimizer, self.hook = optimizer, shrink
        optimizer.register_step_post_hook(shrink)

def shrink(optimizer, *_):
    optimizer.param_groups[0]["params"][0].data.mul_(0.5)

class Lazy:
    def __init__(self, parameter):
        self.parameter, self.helper = parameter, None

    def __call__(self, output):
        self.helper = self.helper or Clipper(self.parameter)
        return output
"""
PATCHES = {
    "forward": lambda library, s: library.Damper(s.layer),
    "gradient hook": lambda library, s: library.Clipper(s.layer.bias),
    "step hook": lambda library, s: library.Shrinker(s.optimizer),
}


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    (directory := tmp_path_factory.mktemp("library") / "site-packages").mkdir()
    (directory / "patching_library.py").write_text(PATCHING_LIBRARY)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(directory)
        module = importlib.import_module("patching_library")
    yield module
    del sys.modules[module.__name__]


@pytest.mark.parametrize("patch", PATCHES.values(), ids=PATCHES)
def test_library_object_is_not_restored_without_its_effect_on_the_model(library, patch):
    script, process = start()
    script.helper = patch(library, script)
    script.train()
    assert Deviation.INCOMPLETE in process.state.find_problems(1).values()
    assert Deviation.INCOMPLETE in process.save().losses.values()


def test_library_creates_its_helper_again_and_registers_it(library):
    def create():
        script = Script()
        script.scale = library.Lazy(script.layer.bias)
        return script, Process(lambda: script, models={"model": script.model})

    (old, first), (new, second) = create(), create()
    old.train()
    assert first.state.find_problems(1) == {}
    new.model.load_state_dict(old.model.state_dict())
    assert second.load(first.save()) == {}
    assert [new.train(), new.train()] == [old.train(), old.train()]


def test_global_hook_makes_the_state_incomplete():
    _, process = start()
    with register_module_forward_hook(lambda *_: None):
        assert process.save().losses == {"the hooks of all modules": Deviation.INCOMPLETE}


def test_hook_that_is_added_again_after_the_load_is_reported():
    old, _, export, _ = save_after(change := CARRIED["bound method"])
    new, process, _ = resume(old, export)
    change(new)
    process.state.compare(checks := Mock(), has_stepped=True)
    assert checks.add_not_restored.call_args.kwargs == {"kind": Deviation.INCOMPLETE}


def test_later_hook_does_not_replace_a_copied_one(monkeypatch):
    old, _, export, _ = save_after(hook_new_module)
    new, process = start()
    monkeypatch.setattr(torch.utils.hooks.RemovableHandle, "next_id", next(iter(old.model[-1]._forward_hooks)))
    process.load(export)
    new.model[-1].register_forward_hook(new.halve)
    assert len(new.model[-1]._forward_hooks) == 2


@pytest.mark.parametrize("name", ["lambda", "step"])
def test_edited_function_is_not_left_out(name, monkeypatch):
    old, _, export, _ = save_after(CARRIED[name])
    monkeypatch.setattr(functions, "_index_code", lambda _: {})
    assert list(resume(old, export, misfit=Deviation.CHOSEN)[2].values()) == [Deviation.INCOMPLETE]


def test_moved_function_keeps_its_name():
    first, moved, edited = (eval(text).__code__ for text in ("lambda: 1", "\n\nlambda:   1", "lambda: 2"))
    assert functions._name_code(first) == functions._name_code(moved) != functions._name_code(edited)


EMPTY = ["new", "container", "builtins:dict", None, {"keys": [], "values": []}]
SCALER = "torch.amp.grad_scaler"


def put_in_scaler(*node):
    return ["object", f"{SCALER}:GradScaler", {"keys": ["update"], "values": [["new", *node]]}]


@pytest.mark.parametrize(
    "node",
    [
        ["library function", "os", "getenv"],
        ["library function", "torch", "load"],
        ["library function", "torch", "from_file"],
        ["library method", ["path", "model"], "apply"],
        ["function", "json", functions._name_code(json.loads.__code__), [], []],
        ["partial", [["class", "pathlib:PurePath"], ["tuple", "builtins:tuple", []], EMPTY, EMPTY]],
        ["method", ["class", "pathlib:PurePath"], "text"],
        ["class's function", SCALER, "_refresh_per_optimizer_state"],
        put_in_scaler("class's function", "torch.serialization", "load"),
        put_in_scaler("class's function", SCALER, "torch.load"),
        put_in_scaler("function", "json", functions._name_code(json.loads.__code__), [], []),
    ],
    ids=lambda node: node[0],
)
def test_state_cannot_name_other_code(node):
    old, _, export, _ = save_after(CARRIED["activation"])
    export.entries["owner.value=scale"] = Encoded(json.dumps(["new", *node]))
    new, _, lost = resume(old, export)
    assert new.scale is abs and list(lost.values()) == [Deviation.INCOMPLETE]
