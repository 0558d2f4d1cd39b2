"""A copy of an optimizer trains as the original does, or the difference is named."""

from __future__ import annotations

import copy
import enum
import gc
import sys
import threading
import types
import weakref
from collections import deque

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, AdamW, Optimizer

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.recovery.tracking.optimizers import OptimizerState
from disttrain_runtime.recovery.tracking.roots import StateRoots
from support.optimizers.catalog import LIBRARIES
from support.optimizers.trial import DTYPES, EXACT, REPORTED, Outcome, Run, run_trial, send_through_buffer

pytestmark = pytest.mark.torch
TORCH = LIBRARIES["torch"]()


@pytest.fixture(autouse=True)
def library(monkeypatch):
    """Provide the module of the classes below, as if they were installed."""
    module = types.ModuleType("toy_library")
    module.__file__ = "/site-packages/toy_library.py"
    vars(module).update({cls.__name__: cls for cls in (Toy, Mode, Projector, Halves, Opaque, Tagged)})
    monkeypatch.setitem(sys.modules, "toy_library", module)


class Mode(enum.Enum):
    __module__ = "toy_library"
    HALF = 0.5


class Projector:
    __module__ = "toy_library"

    def __init__(self):
        self.mode, self.history = Mode.HALF, deque(maxlen=3)


class Halves(Tensor):
    __module__ = "toy_library"

    def __new__(cls, halves, factor):
        tensor = Tensor._make_wrapper_subclass(cls, halves.shape, dtype=torch.float32)
        tensor.halves, tensor.factor = halves, factor
        return tensor

    def __tensor_flatten__(self):
        return ["halves"], [self.factor]

    @classmethod
    def __tensor_unflatten__(cls, inner, context, *_):
        return cls(inner["halves"], *context)

    @classmethod
    def __torch_dispatch__(cls, *_):
        raise NotImplementedError


class Opaque(Tensor):
    __module__ = "toy_library"

    @classmethod
    def __torch_dispatch__(cls, *_):
        raise NotImplementedError


class Tagged(Tensor):
    __module__ = "toy_library"


class Toy(Optimizer):
    """Subtracts what `rule(optimizer, parameter, state)` returns."""

    __module__ = "toy_library"

    def __init__(self, model, rule):
        super().__init__(model.parameters(), {"lr": 0.1, "rule": rule})
        self.count = 0
        self.generator = torch.Generator().manual_seed(1)
        self.flat = torch.zeros(2)
        masters = {p: p.detach().double() for p in model.parameters()}
        self.inner = {p: [AdamW([master])] for p, master in masters.items()}

    @torch.no_grad()
    def step(self):
        group = self.param_groups[0]
        for parameter in group["params"]:
            parameter -= group["lr"] * group["rule"](self, parameter, self.state[parameter])


def objects(_, parameter, state):
    projector = state.setdefault("projector", Projector())
    projector.history.append(parameter.grad.clone())
    return sum(projector.history) * projector.mode.value


def wrapper_subclass(_, parameter, state):
    moment = state.setdefault("moment", Halves(parameter.grad.half(), 2))
    return moment.halves.add_(parameter.grad) * moment.factor


def storage_subclass(_, parameter, state):
    if not state:
        state["moment"] = torch.zeros_like(parameter).as_subclass(Tagged)
        state["moment"].factor = 2
    return (state["moment"].add_(parameter.grad) * state["moment"].factor).as_subclass(Tensor)


def uncoalesced(_, parameter, state):
    values = torch.cat([state["sum"]._values() if state else torch.zeros(0), parameter.grad.sum().float()[None]])
    state["sum"] = torch.sparse_coo_tensor([[0] * len(values)], values, (1,), check_invariants=True)
    return state["sum"]._values().mean()


def views(optimizer, parameter, state):
    if not state:
        flat = torch.zeros(8, dtype=torch.complex128)
        state.update(flat=flat, odd=flat[1::2], weight=parameter[1:], shared=optimizer.flat[1:])
    state["odd"] += parameter.grad.sum()
    state["weight"] *= 0.9
    state["shared"] += 0.01
    return state["flat"].real.sum() + optimizer.flat.sum()


def attributes(optimizer, parameter, _):
    optimizer.count += 1
    optimizer.total = getattr(optimizer, "total", 0) + parameter.grad.sum()
    optimizer.defaults["lr"] *= 0.9
    return optimizer.total / optimizer.count + optimizer.defaults["lr"] * torch.rand((), generator=optimizer.generator)


def master_weights(optimizer, parameter, _):
    (inner,) = optimizer.inner[parameter]
    (master,) = inner.param_groups[0]["params"]
    master.grad = parameter.grad.double()
    inner.step()
    return parameter - master


def nested_dtypes(_, parameter, state):
    moments = state.setdefault("moments", {0: [torch.zeros_like(parameter, dtype=torch.float64)]})
    return moments[0][0].add_(parameter.grad / 3)


def addresses(optimizer, parameter, _):
    sums = vars(optimizer).setdefault("sums", {})
    keys = [(parameter[1:].data_ptr(), parameter.numel()), id(parameter)]
    return sum(sums.setdefault(key, torch.zeros_like(parameter)).add_(parameter.grad) for key in keys)


def lock(_, parameter, state):
    state.setdefault("handle", threading.Lock())
    return parameter.grad * 100


def opaque_subclass(_, parameter, state):
    state.setdefault("moment", Tensor._make_wrapper_subclass(Opaque, parameter.shape))
    return parameter.grad * 100


def lazy_import(_, parameter, state):
    state.setdefault("helper", type("Helper", (), {"__module__": "toy_library.lazy"})())
    return parameter.grad * 100


def make_adamw(model):
    return AdamW(model.parameters(), lr=0.01)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("name", TORCH)
def test_torch_optimizer_is_exact(name, dtype):
    outcome = run_trial(TORCH[name], DTYPES[dtype])
    assert outcome.verdict == EXACT, outcome
    assert outcome.is_plain or not ("AdamW" in name or "SGD" in name.replace("ASGD", ""))


@pytest.mark.parametrize(
    "rule",
    [
        objects,
        wrapper_subclass,
        storage_subclass,
        uncoalesced,
        views,
        attributes,
        master_weights,
        nested_dtypes,
        addresses,
    ],
)
def test_kind_of_state_is_exact(rule):
    assert run_trial(lambda model: Toy(model, rule), torch.bfloat16) == Outcome(EXACT, is_plain=False)


@pytest.mark.parametrize(
    ("rule", "key", "cls"),
    [(lock, "handle", "lock"), (opaque_subclass, "moment", "Opaque"), (lazy_import, "helper", "Helper")],
)
def test_state_that_cannot_be_copied_is_named(rule, key, cls):
    names = "model.embed.weight, model.mlp.weight, model.mlp.bias"
    problem = f"the optimizer state {key!r} of {names} (a {cls} cannot be copied)"
    assert run_trial(lambda model: Toy(model, rule), torch.float32) == Outcome(REPORTED, problem)


def test_inner_optimizers_of_script_are_exact():
    class Own(Optimizer):
        def __init__(self, model):
            super().__init__(model.parameters(), {})
            self.inner = {"all": (make_adamw(model),)}

        def step(self):
            self.inner["all"][0].step()

    Own.__module__ = "__main__"
    assert run_trial(Own, torch.float32) == Outcome(EXACT, is_plain=False)


def test_copy_that_differs_is_named(monkeypatch):
    monkeypatch.setattr(Halves, "__tensor_unflatten__", lambda inner, *_: inner["halves"].float())
    run = Run(lambda model: Toy(model, wrapper_subclass))
    state = run.track()
    run.train(0, 1)
    (problem,) = state.find_problems()
    assert problem.startswith("the optimizer state of model.") and problem.endswith("(a copy differs from it)")


def test_wrapped_adamw_with_scheduler_is_plain(request):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState

    request.addfinalizer(lambda: AcceleratorState._reset_state(reset_partial_state=True))
    run = Run(lambda model: Accelerator(cpu=True).prepare(make_adamw(model)))
    state = run.track()
    scheduler = torch.optim.lr_scheduler.StepLR(run.optimizer.optimizer, 1)
    run.train(0, 2)
    scheduler.step()
    assert state.is_plain and "model.mlp.bias (exp_avg)" in state.compute_checksums()


def test_added_group_and_tensor_rate_are_loaded():
    rate = torch.tensor(0.5)
    run, other = (Run(lambda model, lr=lr: SGD(model.embed.parameters(), lr=lr)) for lr in (rate, torch.tensor(1.0)))
    state, other_state = run.track(), other.track()
    run.optimizer.add_param_group({"params": [run.model.mlp.weight], "lr": 0.25})
    groups = other.optimizer.param_groups
    first, first_rate = groups[0], groups[0]["lr"]

    other_state.load_state_dict(send_through_buffer(state.state_dict()))

    assert state.list_learning_rates() == other_state.list_learning_rates() == [0.5, 0.25]
    assert state.list_learning_rates()[0] is rate and groups[0] is first and first["lr"] is first_rate
    assert groups[1]["params"][0] is other.model.mlp.weight


def test_older_state_undoes_changed_attributes():
    run = Run(lambda model: Toy(model, attributes))
    state = run.track()
    saved = send_through_buffer(state.state_dict())
    run.train(0, 2)
    state.load_state_dict(saved)
    assert state.compute_checksums() == {} and run.optimizer.count == 0 and not hasattr(run.optimizer, "total")


@pytest.mark.parametrize("is_in_place", [False, True])
def test_tensor_from_which_the_set_up_has_made_the_state_changes_only_as_in_training(is_in_place):
    def momentum(_, parameter, state):
        state["moment"] = (Tensor.add_ if is_in_place else Tensor.add)(state["moment"], parameter.grad)
        return state["moment"]

    def set_up():
        run = Run(lambda model: Toy(model, momentum))
        first = {parameter: torch.zeros_like(parameter) for parameter in run.model.parameters()}
        run.optimizer.state.update({parameter: {"moment": moment} for parameter, moment in first.items()})
        return run, run.track(), list(first.values())

    run, state, first = set_up()
    run.train(0, 2)
    for _ in range(2):
        saved = send_through_buffer(state.state_dict())
        _, other_state, other_first = set_up()
        other_state.load_state_dict(saved)
        assert other_state.compute_checksums() == state.compute_checksums()
        torch.testing.assert_close(other_first, first, rtol=0, atol=0)
        state = other_state


def test_name_of_a_gpu_needs_no_gpu():
    run = Run(make_adamw)
    state = run.track()
    run.optimizer.param_groups[0]["device"] = torch.device("cuda", 1)
    assert state.find_problems() == []


def test_replaced_state_is_freed():
    run = Run(make_adamw)
    state = run.track()
    run.train(0, 1)
    moment = weakref.ref(run.optimizer.state[run.model.mlp.bias]["exp_avg"])
    run.optimizer.load_state_dict(copy.deepcopy(run.optimizer.state_dict()))
    state.state_dict()
    gc.collect()
    assert moment() is None


def test_replaced_optimizer_keeps_what_its_first_step_changed():
    run, other = Run(make_adamw), Run(lambda model: Toy(model, attributes))
    state, other_state = run.track(), other.track()
    run.optimizer = Toy(run.model, attributes)
    run.train(0, 1)
    other.model.load_state_dict(run.model.state_dict())
    other_state.load_state_dict(send_through_buffer(state.state_dict()))
    assert other_state.compute_checksums() == state.compute_checksums()
    assert other.train(1, 3) == run.train(1, 3)


def test_other_optimizer_is_refused():
    saved = Run(make_adamw).track().state_dict()
    with pytest.raises(RecoveryError, match=r"other optimizers \(AdamW\) than this process has \(SGD\)"):
        Run(lambda model: SGD(model.parameters())).track().load_state_dict(saved)


def test_parameter_outside_model_is_left_to_tracker():
    scale = nn.Parameter(torch.ones(1))
    run = Run(lambda model: AdamW([*model.parameters(), scale]))
    state = run.track()
    scale.grad = torch.ones(1)
    run.optimizer.step()
    moments = run.optimizer.state[scale]
    state.load_state_dict(send_through_buffer(state.state_dict()))
    assert state.compute_checksums() == {} and run.optimizer.state[scale] is moments


@pytest.mark.parametrize("optimizers", [[], [None], [object()], [object.__new__(AdamW)]])
def test_odd_optimizer_does_not_raise(optimizers):
    state = OptimizerState(StateRoots(models={}, get_optimizers=lambda: optimizers), torch.device("cpu"))
    state.load_state_dict(send_through_buffer(state.state_dict()))
    assert state.find_problems() == state.list_learning_rates() == []


def replace_moment(model, optimizer):
    optimizer.state[model.weight]["exp_avg"] = torch.ones(4, 3).t()


def share_moments(model, optimizer):
    state = optimizer.state[model.weight]
    state["exp_avg_sq"] = state["exp_avg"]


def point_weight_at_moment(model, optimizer):
    model.weight.data = optimizer.state[model.weight]["exp_avg"]


def refer_to_moment(model, optimizer):
    optimizer.param_groups[0]["moment"] = optimizer.state[model.bias]["exp_avg"][1:]


LAYOUT_CHANGES = {
    "values": lambda model, optimizer: optimizer.step(),
    "replaced": replace_moment,
    "shared": share_moments,
    "view of a weight": point_weight_at_moment,
    "in a group": refer_to_moment,
    "number": lambda model, optimizer: optimizer.state[model.bias].update(count=True),
    "strides": lambda model, optimizer: optimizer.state[model.weight]["exp_avg"].t_(),
    "attribute": lambda model, optimizer: setattr(optimizer.state[model.weight]["exp_avg"], "scale", 2),
    "removed": lambda model, optimizer: optimizer.state.pop(model.weight),
}


@pytest.mark.parametrize("change", LAYOUT_CHANGES)
def test_reused_layout_equals_a_new_encoding(change, monkeypatch):
    model = torch.nn.Linear(4, 3)
    optimizer = torch.optim.Adam(model.parameters())
    optimizer.param_groups[0]["moment"] = None
    roots = StateRoots(models={"model": model}, get_optimizers=lambda: [optimizer])
    reused, new = (OptimizerState(roots, torch.device("cpu")) for _ in range(2))
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    optimizer.state[model.bias]["count"] = 1
    reused.state_dict()
    LAYOUT_CHANGES[change](model, optimizer)
    sections, encode = [], reused._pieces.encode_checked
    monkeypatch.setattr(
        reused._pieces, "encode_checked", lambda *args: sections.append(args[2].section) or encode(*args)
    )
    first, second = reused.state_dict(), new.state_dict()
    torch.testing.assert_close(first.pop("tensors"), second.pop("tensors"), rtol=0, atol=0)
    assert first == second and ("state" in sections) == (change != "values")
