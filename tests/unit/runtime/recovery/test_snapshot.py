"""Each kind of reachable state reaches a new process or is named."""

from __future__ import annotations

import copy
import io
import itertools
import random
from collections import defaultdict, deque
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

import numpy as np
import pytest
import torch
from scipy.stats import qmc
from sklearn.preprocessing import StandardScaler
from torch import nn
from torch.nn.modules.module import register_module_forward_hook
from torch.nn.utils import prune
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.optim.swa_utils import AveragedModel
from torch.quasirandom import SobolEngine

from disttrain_runtime import ignore_state, register_state
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.errors import StateMismatchError, UsageError
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.saving.save import write_directly
from disttrain_runtime.recovery.tracking import adapters, kinds
from disttrain_runtime.recovery.tracking.records import MIN_FROZEN_BYTES, CheckedState
from disttrain_runtime.recovery.tracking.roots import StateRoots
from support.packing import pack_checked

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("without_library_search")]
CPU = torch.device("cpu")
ALONE = SoloGroup(0, 1, CPU)


class Callback:
    """Holds the state under test in `value`."""


@dataclass(slots=True)
class Meter:
    total: float = 0.0


class Rank:
    """One rank of a loop whose loss depends on the number that `advance(callback)` returns."""

    def __init__(self, create, advance, rank=0):
        torch.manual_seed(0)
        self.model = nn.Linear(4, 4)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.1)
        self.callback = Callback()
        vars(self.callback).update(model=self.model, optimizer=self.optimizer, rank=rank, value=create(self.model))
        self.advance = advance
        self.checks = RecoveryChecks(self, require_exact=False)
        self.state = CheckedState(CPU, "uid", self.checks)
        objects = {"callback": self.callback}
        self.state.track(
            StateRoots(models={"model": self.model}, objects=objects, get_optimizers=lambda: [self.optimizer]), 2
        )

    def report_recovery(self, report):
        self.report = report

    def publish(self):
        self.checks.set_restored_step(1)
        self.checks.publish(ALONE)
        return self.report

    def load_weights(self, other):
        self.model.load_state_dict(other.model.state_dict())
        self.optimizer.load_state_dict(copy.deepcopy(other.optimizer.state_dict()))


def train(ranks, steps):
    """Return what `advance` has returned on each rank in each step."""
    results = []
    for _ in range(steps):
        results.append([float(rank.advance(rank.callback)) for rank in ranks])
        for rank in ranks:
            rank.optimizer.zero_grad()
            rank.model(torch.full((4,), sum(results[-1]) % 3)).square().sum().backward()
            rank.optimizer.step()
            if len(results) == 1:  # The first step of a process is always reviewed.
                rank.state.find_problems(1)
    return results


def assign(owner, name, value):
    setattr(owner, name, value)
    return value


def update_average(c):
    c.value = c.value or AveragedModel(c.model)
    c.value.update_parameters(c.model)
    return c.value.module.weight.detach().sum()


def replace_average(c):
    for p in c.model.parameters():
        c.value[id(p)] = 0.5 * c.value[id(p)] + p.detach()
    return c.value[id(c.model.bias)].sum()


def make_closure(_):
    count = 0

    def increment():
        nonlocal count
        count += 1
        return count

    return increment


def train_temperature(c):
    if c.value is None:
        c.value = nn.Parameter(torch.ones(()))
        c.optimizer = torch.optim.Adam([c.value], 0.1)
    c.optimizer.zero_grad()
    c.value.square().backward()
    c.optimizer.step()
    return c.value.detach()


def make_class(_):
    class Shared:
        count = 0

    return Shared()


def keep_best(c):
    c.value += 1
    if c.value % 5 == 1:
        c.best = c.model.bias.detach().repeat(10_000)
    return c.best.sum()


def count_beside_distribution(c):
    c.posterior = torch.distributions.Normal(0.0, 1.0)
    c.elapsed = timedelta(seconds=c.value)
    return assign(c, "value", c.value + 1)


def accumulate_gradients(c):
    (parameter,) = c.value.param_groups[0]["params"]
    parameter.square().backward()
    return parameter.grad


def grow_scale(c):
    c.value.scale(torch.ones(()))
    c.value.update(c.value.get_scale() + 1)
    return c.value.get_scale()


def fit_scaler(c):
    return c.value["loss"].partial_fit([[c.rank + c.model.bias[0].item()]]).mean_[0]


def add_gradient_hook(model):
    count = make_closure(None)
    model.bias.register_hook(lambda gradient: gradient * count())


KINDS = {
    "foreign object": (lambda _: StandardScaler(), lambda c: c.value.partial_fit([[1.0]]).n_samples_seen_),
    "Sobol engine": (lambda _: SobolEngine(1), lambda c: c.value.draw()),
    "Sobol engine created in training": (
        lambda _: None,
        lambda c: assign(c, "value", c.value or SobolEngine(1)).draw(),
    ),
    "Sobol engine of SciPy": (lambda _: qmc.Sobol(1, seed=0), lambda c: c.value.random().item()),
    "gradient hook": (add_gradient_hook, lambda c: c.model.bias.detach().sum()),
    "foreign object created in training": (lambda _: defaultdict(StandardScaler), fit_scaler),
    "idle copy": (lambda _: 0, keep_best),
    "counter beside a scratch object": (lambda _: 0, count_beside_distribution),
    "gradients of another optimizer": (lambda _: torch.optim.SGD([nn.Parameter(torch.ones(()))]), accumulate_gradients),
    "loss scale": (lambda _: torch.GradScaler("cpu"), grow_scale),
    "many named tensors": (
        lambda _: {i: {"m": torch.zeros(())} for i in range(300)},
        lambda c: c.value[7]["m"].add_(1),
    ),
    "number": (lambda _: 0, lambda c: assign(c, "value", c.value + 1 + c.rank)),
    "new attribute": (lambda _: 0, lambda c: assign(c, "count", getattr(c, "count", np.float32(0)) + 1)),
    "large tensor through data": (lambda _: torch.zeros(50_000), lambda c: c.value.data[777].add_(1 + c.rank)),
    "growing tensor": (lambda _: torch.zeros(0), lambda c: len(assign(c, "value", torch.ones(len(c.value) + 1)))),
    "weight through data": (lambda _: 0, lambda c: c.model.bias.data.mul_(0.9).sum()),
    "array": (lambda _: np.zeros(3), lambda c: np.add(c.value, 1 + c.rank, out=c.value).sum()),
    "average": (AveragedModel, update_average),
    "average created in training": (lambda _: None, update_average),
    "average by ID": (lambda m: {id(p): p.detach().clone() for p in m.parameters()}, replace_average),
    "optimizer created in training": (lambda _: None, train_temperature),
    "queue": (lambda _: deque(maxlen=4), lambda c: c.value.append(torch.ones(()) + sum(c.value)) or c.value[-1]),
    "nested lists": (lambda _: defaultdict(list), lambda c: c.value["a"].append({c.rank}) or len(c.value["a"])),
    "slots": (lambda _: Meter(), lambda c: assign(c.value, "total", c.value.total + 1)),
    "class attribute": (make_class, lambda c: assign(type(c.value), "count", c.value.count + 1)),
    "closure": (make_closure, lambda c: c.value()),
    "partial": (lambda _: partial(torch.Tensor.add_, torch.zeros(())), lambda c: c.value(1)),
    "Python generator": (lambda _: random.Random(0), lambda c: c.value.random()),
    "NumPy generator": (lambda _: np.random.default_rng(0), lambda c: c.value.random(1 + c.rank)[0]),
    "torch generator": (lambda _: torch.Generator(), lambda c: torch.rand((), generator=c.value)),
}


def share(make, create=lambda _: torch.zeros(4, 4)):
    """Return a kind whose first step calls `make`. Each step writes to its first result, and reads the others."""

    @torch.no_grad()
    def advance(c):
        if not hasattr(c, "written"):
            c.written, *c.read = make(c)
        c.written += 1
        return sum(value.sum().item() for value in (*c.read, c.value, c.model.weight))

    return create, advance


def flatten_weights(model):
    flat = torch.cat([nn.utils.parameters_to_vector(model.parameters()).detach(), torch.zeros(4)])
    nn.utils.vector_to_parameters(flat, model.parameters())
    return flat


def flatten_moments(c):
    flat = torch.zeros(2, 4)
    c.optimizer.state[c.model.bias] = {"step": torch.zeros(()), "exp_avg": flat[0], "exp_avg_sq": flat[1]}
    return [flat]


def view_moment(c):
    if not hasattr(c, "moment") and c.optimizer.state:
        c.moment = c.value(c.optimizer.state[c.model.weight]["exp_avg"])
    return getattr(c, "moment", torch.zeros(())).mul_(0.5).sum()


def keep_gradient(c):
    if not hasattr(c, "flat"):
        c.flat = torch.zeros(5)
        c.value.grad, c.value.main_grad = c.flat[1:3], c.flat[3:]
    c.value.sum().backward()
    c.value.main_grad += 2
    return c.flat.sum()


def differentiate_view(c):
    if c.value is None:
        c.value = c.model.weight.t()[1:]
    return torch.autograd.grad(c.value.square().sum(), c.model.weight)[0].sum()


KINDS |= {
    "view of a weight": share(lambda c: [c.model.weight.data[1:, ::2]]),
    "view of a weight without gradients": share(lambda c: [c.value, c.model.weight.t()]),
    "view of a weight with gradients": (lambda _: None, differentiate_view),
    "view of another type": share(lambda c: [c.value.view(torch.int16)[1:, 1::2]], lambda _: torch.ones(4, 4)),
    "view of a replaced tensor": share(lambda c: [torch.ones(()), assign(c, "value", c.value[1:])]),
    "views of flat weights": share(lambda c: c.value.chunk(2), flatten_weights),
    "view beside flat weights": share(lambda c: [c.value[18:]], flatten_weights),
    "view across weights": share(
        lambda c: [c.model.weight.data.as_strided((18,), (1,))], lambda model: flatten_weights(model).clone()
    ),
    "weights flattened in training": share(lambda c: [flatten_weights(c.model)]),
    "moments flattened in training": share(flatten_moments),
    "gradients flattened in training": (lambda _: nn.Parameter(torch.ones(2)), keep_gradient),
    "view of a moment": (lambda _: lambda moment: moment.t()[1], view_moment),
    "moment itself": (lambda _: lambda moment: moment, view_moment),
    "new tensor and its views": share(lambda _: [(x := torch.ones(4, 4)).t(), x[1].expand(2, 4), x.view(torch.uint8)]),
    "overlapping new views": share(lambda _: [(x := torch.arange(999.0))[900:950], x[940::3]]),
    "array in a weight": share(lambda c: [c.model.weight.detach().numpy()[1]]),
    "tensor in an array": share(lambda c: [torch.from_numpy(c.value)[1:], c.value[2:]], lambda _: np.zeros(4)),
}


@pytest.mark.parametrize("method", ["memory", "checkpoint"])
@pytest.mark.parametrize("kind", KINDS)
def test_recovery_is_exact(kind, method, tmp_path):
    def create_ranks():
        return [Rank(*KINDS[kind], rank) for rank in range(2)]

    expected = train(create_ranks(), 12)
    ranks = create_ranks()
    results = train(ranks, 6)
    for _ in range(2):
        earlier, ranks = ranks, create_ranks()
        for old, new in zip(earlier, ranks, strict=True):
            assert old.state.find_problems(len(results)) == []
            if method == "memory":
                new.model.load_state_dict(old.model.state_dict())
                new.state.load(copy.deepcopy(pack_checked(old.state)[0]), is_resized=False, can_refuse=True)
            else:
                write_directly(tmp_path, old.state.prepare_save(ALONE)())
                new.load_weights(old)
                new.state.confirm_checkpoint(tmp_path, 0, is_resized=False)
        assert [(rank.publish().not_restored, rank.report.unchecked) for rank in ranks] == [((), ())] * 2
        results += train(ranks, 3)
    assert results == expected


def restart(create, advance, directory, damage=lambda rank: None):
    """Train three steps, save, and return a new rank that has loaded the checkpoint."""
    old = Rank(create, advance)
    train([old], 3)
    write_directly(directory, old.state.prepare_save(ALONE)())
    new = Rank(create, advance)
    new.load_weights(old)
    damage(new)
    new.state.confirm_checkpoint(directory, 0, is_resized=False)
    return new


def open_log():
    return io.TextIOWrapper(io.BytesIO())


def open_once(c):
    if not c.value:
        c.file = open_log()
        c.value = True
    return c.file.write("x")


@pytest.mark.parametrize(
    ("create", "advance"),
    [
        (lambda _: map(int, itertools.count()), lambda c: next(c.value)),
        (
            lambda _: None,
            lambda c: assign(c, "value", StandardScaler(copy=[np.zeros(1), open_log()])).with_mean,
        ),
        (lambda _: None, lambda c: assign(c, "value", eval("lambda: 1"))()),
        (lambda _: False, open_once),
        (lambda _: [], lambda c: c.value.append({"file": open_log()}) or 0),
        (lambda _: torch.full((5_000_000,), random.random()), lambda c: 0),
    ],
    ids=[
        "iterator",
        "new foreign object with a file",
        "function without source",
        "flag of a file",
        "list with a file",
        "large random constant",
    ],
)
def test_state_that_cannot_be_carried_is_named(create, advance, tmp_path):
    rank = restart(create, advance, tmp_path)
    (description,) = rank.publish().not_restored
    assert "callback.value" in description
    train([rank], 1)


def ignore_call(*_):
    pass


def make_library_hook(module):
    def hook(*_):
        pass

    hook.__module__ = module
    return hook


def in_step(step, act, create=lambda _: None):
    """Return a kind that calls `act` before one step."""

    def advance(c):
        c.step = getattr(c, "step", 0) + 1
        if c.step == step:
            act(c)
        return 0

    return create, advance


@pytest.mark.parametrize("hook", [ignore_call, make_library_hook("sklearn.base")], ids=["script", "library"])
@pytest.mark.parametrize(
    ("find_register", "owner"),
    [
        (lambda c: c.model.register_forward_hook, "model"),
        (lambda c: c.model.register_forward_pre_hook, "model"),
        (lambda c: c.model.bias.register_hook, "model.bias"),
        (lambda c: c.model.bias.register_post_accumulate_grad_hook, "model.bias"),
        (lambda c: c.optimizer.register_step_pre_hook, "optimizers[0]"),
        (lambda c: c.optimizer.register_step_post_hook, "optimizers[0]"),
        (lambda _: register_module_forward_hook, "all modules"),
        (lambda _: register_optimizer_step_post_hook, "all optimizers"),
    ],
)
def test_late_hook_is_named_early(find_register, owner, hook):
    rank = Rank(lambda _: 0, lambda _: 0)
    train([rank], 2)
    with find_register(rank.callback)(hook):
        assert [lost for lost, *_ in rank.state.find_problems(2)] == [f"the hooks of {owner}"]
    assert rank.state.find_problems(3) == []


@pytest.mark.parametrize(
    "kind",
    [
        in_step(2, lambda c: c.model.bias.register_hook(torch.Tensor.sign)),
        in_step(2, lambda c: prune.identity(c.model, "bias")),
        in_step(1, lambda c: assign(c, "remove", c.optimizer.register_step_post_hook(ignore_call).remove)),
    ],
    ids=["unbound method", "pruning", "first step"],
)
def test_other_changes_of_hooks_are_named_early(kind):
    train([rank := Rank(*kind)], 3)
    assert any(lost.startswith("the hooks of") for lost, *_ in rank.state.find_problems(3))


@pytest.mark.parametrize(("step", "module"), [(1, "sklearn.base"), (2, "torch.distributed.fsdp"), (2, "transformers")])
def test_hook_that_each_process_adds_is_not_named(step, module):
    train([rank := Rank(*in_step(step, lambda c: c.model.register_forward_hook(make_library_hook(module))))], 3)
    assert rank.state.find_problems(3) == []


def add_head(c):
    c.model.head = nn.Linear(4, 1, bias=False)
    c.optimizer.add_param_group({"params": c.model.head.parameters()})


@pytest.mark.parametrize(
    ("act", "lost"),
    [
        (add_head, "the added parameters model.head.weight"),
        (lambda c: c.optimizer.add_param_group({"params": nn.Parameter(torch.ones(1))}), "param_groups[1]"),
    ],
    ids=["in the model", "outside"],
)
def test_late_parameter_group_is_named_early(act, lost):
    train([rank := Rank(*in_step(2, act))], 2)
    ((description, *_),) = rank.state.find_problems(2)
    assert lost in description


def test_late_hook_of_a_wrapper_is_named():
    wrapper = nn.Sequential(model := nn.Linear(1, 1))
    state = CheckedState(CPU, "uid", RecoveryChecks(None, require_exact=False))
    state.track(StateRoots(models={"model": model}, excluded={"wrapper": wrapper}), 1)
    with wrapper.register_forward_hook(ignore_call):
        assert [lost for lost, *_ in state.find_problems(1)] == ["the hooks of wrapper"]


def test_object_of_the_trainers_package_is_carried(tmp_path, monkeypatch):
    monkeypatch.setattr(kinds, "_trainer_packages", set())
    monkeypatch.setattr(kinds, "_kinds", {})
    kinds.add_trainer_package(StandardScaler.__module__)

    def create(_):  # With its file, it would otherwise count as a writer.
        scaler = StandardScaler()
        scaler.log = io.StringIO()
        return scaler

    rank = restart(create, lambda c: c.value.partial_fit([[1.0]]).n_samples_seen_, tmp_path)

    assert rank.publish().not_restored == ()
    assert train([rank], 1) == [[4]]


def test_flag_is_not_restored_without_its_object(tmp_path):
    def advance(c):
        if not c.value:
            c.numbers = itertools.count()
            c.value = True
        return next(c.numbers)

    assert train([restart(lambda _: False, advance, tmp_path)], 1) == [[0]]


@pytest.mark.slow
def test_metrics_that_share_their_state_count_once(tmp_path):
    from torchmetrics import MetricCollection, Precision, Recall

    def advance(c):
        c.value.update(torch.ones(2), torch.ones(2))
        return c.value["BinaryRecall"].tp

    rank = restart(lambda _: MetricCollection([Precision("binary"), Recall("binary")]), advance, tmp_path)
    assert train([rank], 1) == [[8]]


def test_view_of_a_tensor_of_the_set_up_is_not_copied():
    rank = Rank(*KINDS["views of flat weights"])
    train([rank], 2)
    assert [key for key, entry in rank.state.carried.export().entries.items() if entry.tensors] == []


def test_view_of_an_unreachable_tensor_is_named(tmp_path):
    hidden = torch.zeros(4)
    rank = restart(*share(lambda _: [hidden[1:]]), tmp_path)
    assert rank.publish().not_restored == ("callback.written (it is a view of a tensor that cannot be found)",)


def test_view_of_unreachable_data_is_copied(tmp_path):
    data = torch.zeros(4).add_(1)
    assert restart(*share(lambda c: [c.value, data[1:]]), tmp_path).publish().not_restored == ()


def test_views_of_large_data_get_a_small_storage(tmp_path):
    data = torch.arange(100_000.0)
    inputs, targets = restart(*share(lambda c: [c.value, data[:8], data[1:9]]), tmp_path).callback.read
    assert targets.tolist() == data[1:9].tolist() and targets.data_ptr() == inputs[1:].data_ptr()
    assert inputs.untyped_storage().nbytes() < 1024


def test_conjugate_view_does_not_overwrite_its_base(tmp_path):
    def advance(c):
        c.value = [number := torch.tensor([1 + 2j]), number.conj()]
        return 0

    rank = restart(lambda _: None, advance, tmp_path)
    assert [each.item() for each in rank.callback.value] == [1 + 2j, 1 - 2j]
    assert rank.publish().not_restored == ()


def test_storage_that_cannot_be_shared_is_named(tmp_path):
    def separate_weights(rank):
        for parameter in rank.model.parameters():
            parameter.data = parameter.data.clone()

    rank = restart(*KINDS["view across weights"], tmp_path, separate_weights)
    assert rank.publish().not_restored == ("the memory that callback.written shared",)


def test_small_constant_is_carried(tmp_path):
    values = iter([1.0, 2.0])
    rank = restart(lambda _: torch.tensor(next(values)), lambda c: 0, tmp_path)
    assert (rank.callback.value, rank.publish().not_restored) == (1.0, ())


def test_model_with_attribute_named_buffers_is_tracked(tmp_path):
    """Megatron's DDP has such a list."""
    rank = restart(lambda model: len(assign(model, "buffers", [])), lambda c: assign(c, "value", c.value + 1), tmp_path)
    assert (rank.callback.value, rank.publish().unchecked) == (3, ())


def test_reordered_weight_is_refused(tmp_path):
    with pytest.raises(StateMismatchError, match=r"model\.weight"):
        restart(*KINDS["number"], tmp_path, lambda rank: rank.model.weight.data.copy_(rank.model.weight.flip(0)))


def test_dropped_optimizer_state_is_named(tmp_path):
    rank = restart(*KINDS["number"], tmp_path, lambda rank: rank.optimizer.state.clear())
    assert "the optimizer state of model.weight" in rank.publish().not_restored[0]


def track_frozen(value):
    model = nn.ParameterDict({"base": torch.full((MIN_FROZEN_BYTES // 4,), value), "teacher": torch.zeros(3)})
    state = CheckedState(CPU, "uid", RecoveryChecks(None, require_exact=False))
    state.track(StateRoots(models={"model": model.requires_grad_(False)}), 1)
    state.record_frozen()
    return model, state


def test_only_unchanged_frozen_weights_are_left_out():
    model, state = track_frozen(1.0)
    model["teacher"].data[1] = 1
    (reference,) = pack_checked(state)[1].values()
    assert state.find_frozen(reference).data_ptr() == model["base"].data_ptr()


def test_other_frozen_weights_are_refused():
    packed, _ = pack_checked(track_frozen(1.0)[1])
    with pytest.raises(StateMismatchError, match=r"other values of model\.base this time\. Set a seed"):
        track_frozen(2.0)[1].load(packed, is_resized=False, can_refuse=False)


def test_registered_state_is_carried(tmp_path, monkeypatch):
    monkeypatch.setattr(adapters, "_registered", {})
    averages = []

    def create(model):
        averages.append(AveragedModel(model))
        register_state(average=averages[-1])

    restart(create, lambda c: averages[-1].update_parameters(c.model) or 0, tmp_path)
    assert averages[1].n_averaged == 3
    with pytest.raises(UsageError, match="in a dict"):
        register_state(count=0)


def test_ignored_state_is_neither_restored_nor_named(tmp_path, monkeypatch):
    monkeypatch.setattr(adapters, "_ignored", [])
    timers = []

    def create(_):
        timers.append({"ticks": itertools.count(), "last": 0})
        ignore_state(timers[-1])
        return timers[-1]

    rank = restart(create, lambda c: c.value.update(last=next(c.value["ticks"])) or 0, tmp_path)
    assert not rank.publish().not_restored
    assert [timer["last"] for timer in timers] == [2, 0]
