"""The runtime changes a function of another package only through a declared `Patch`."""

from __future__ import annotations

import ast
import importlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.docs.patches import read_declarations
from disttrain_runtime.system.patching import expand_target

REPOSITORY = Path(__file__).resolve().parents[3]
RUNTIME = REPOSITORY / "trainer_image/disttrain_runtime"
FOREIGN_OWNER = re.compile(r"sys\.modules|import_module\(|^type\(|^(module|package|cls|kind|base|\w+_class)\b")
"""Expressions that usually are a module or a class."""
FUNCTION_BUILDER = re.compile(r"(functools\.)?partial|staticmethod|classmethod|MethodType|_?wrap\w*")
OPTIONAL_PACKAGES = ("datasets", "h5py", "tensorboard", "tensorboardX")
SLOW_PACKAGES = ("deepspeed", "mlflow", "wandb")
"""Their own tests cover them, and importing them here would take long and change later tests."""
ALLOWED = {
    "It is data or a setting, and no function": {
        "agent/forkserver/preload.py": "module.rank_zero_only.rank",
        "agent/forkserver/script.py": "sys.argv sys.last_value",
        "agent/forkserver/server.py": "sys.argv sys.orig_argv",
        "bundle/bytecode.py": "sys.dont_write_bytecode",
        "integrations/loops/source/loading.py": "sys.modules['__main__'].__cached__ sys.modules['__main__'].__file__ "
        "sys.modules['__main__'].__loader__",
        "rank/import_hooks.py": "module.__loader__ spec.__class__",
        "recovery/snapshots/pinned_file.py": "cls._is_trusted",
        "recovery/tracking/adapters.py": "module.training",
        "recovery/tracking/functions.py": "RemovableHandle.next_id",
        "recovery/tracking/graph.py": "self.owner.name",
        "task/strategies/extra_state.py": "module.get_submodule(path).attribute",
        "task/strategies/trials.py": "module.training",
        "task/loop/evaluate.py": "module.training",
        "torch_compat/groups.py": "distributed_c10d._world.group_count",
        "worker.py": "torch.utils.deterministic.fill_uninitialized_memory",
    },
    "It undoes a change by torch": {"distributed/process_group.py": "sys.excepthook"},
    "The object is the runtime's own": {
        "agent/command/controller.py": "connection.on_end",
        "checkpoint/join_shards.py": "reader.read_metadata",
        "checkpoint/manager.py": "self.committer.deferred_claim",
        "integrations/transformers/epoch_call.py": "self._loop.describe_updates",
        "recovery/data/passes.py": "new._point new._skip",
    },
    "A declared patch prepares one object for one pass of a loader": {
        "recovery/data/workers.py": "fetcher.fetch",
        "torch_compat/data.py": "iterator._get_data iterator._shared_seed",
    },
    "A strategy converts the model that a task has handed over": {
        "task/strategies/blocks.py": "block.forward",
        "task/strategies/materialize/tensors.py": "module.__class__ tensor.__class__",
        "task/strategies/parallel/fsdp.py": "model.forward",
        "task/strategies/parallel/pipeline/layers.py": "layer._HANDLER",
        "task/strategies/parallel/slice_rng.py": "block.forward",
        "task/strategies/parallel/task_guards.py": "module._GUARD module.__class__",
        "task/strategies/parallel/tensor_sharder.py": "module.forward",
    },
}
"""By reason, the targets in each file that are not patches."""


def list_writes(tree: ast.AST) -> Iterator[tuple[ast.expr, str, ast.expr | None]]:
    """Yield the owner, the attribute and the value of each write to an attribute, in any spelling."""
    namespaces = {
        node.targets[0].id: node.value.args[0]
        for node in ast.walk(tree)
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name) and is_call(node.value, "vars")
    }
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign | ast.Delete):
            value = getattr(node, "value", None)
            for target in (each for found in node.targets for each in getattr(found, "elts", [found])):
                if isinstance(target, ast.Attribute):
                    yield target.value, target.attr, value
                elif isinstance(target, ast.Subscript) and (owner := find_owner(target.value, namespaces)):
                    yield owner, ast.unparse(target.slice), value
        elif is_call(node, r"(object\.__)?(set|del)attr(__)?|override_value"):
            yield node.args[0], ast.unparse(node.args[1]), (node.args[2:] or [None])[0]
        elif is_call(node, r".*\.update") and (owner := find_owner(node.func.value, namespaces)):
            yield from ((owner, each.arg or "", each.value) for each in node.keywords)
            yield from ((owner, "*", None) for _ in node.args)


def is_call(node: ast.AST, pattern: str | re.Pattern[str]) -> bool:
    return (
        isinstance(node, ast.Call)
        and bool(node.args or node.keywords)
        and bool(re.fullmatch(pattern, ast.unparse(node.func)))
    )


def find_owner(namespace: ast.expr, namespaces: dict[str, ast.expr]) -> ast.expr | None:
    if is_call(namespace, "vars"):
        return namespace.args[0]
    if isinstance(namespace, ast.Attribute) and namespace.attr == "__dict__":
        return namespace.value
    return namespaces.get(ast.unparse(namespace))


def find_undeclared_patches(source: str) -> set[str]:
    """Return the writes to what another package defines, and those that give any object but `self` a function."""
    tree = ast.parse(source)
    nodes = list(ast.walk(tree))
    own, foreign = {"self"}, set()
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = {(each.asname or each.name).partition(".")[0] for each in node.names}
            (own if ast.unparse(node).split()[1].startswith("disttrain") else foreign).update(names)
    methods = {each for node in nodes if isinstance(node, ast.ClassDef) for each in node.body}
    functions = {
        node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef) and node not in methods
    }
    found = set()
    for owner, name, value in list_writes(tree):
        text = ast.unparse(owner)
        root = re.match(r"\w*", text)[0]
        is_function = any(
            isinstance(each, ast.Lambda) or getattr(each, "id", "") in functions or is_call(each, FUNCTION_BUILDER)
            for each in (getattr(value, "elts", [value]) if value is not None else [])
        )
        is_own = text in own
        if not is_own and (root in foreign or FOREIGN_OWNER.search(text) or is_function or name == "__class__"):
            found.add(f"{text}.{name.strip(chr(39))}")
    return found


@pytest.mark.parametrize(
    "statement",
    [
        "torch.save = other",
        "Queue.put, Queue.get = first, second",
        "setattr(torch.nn.Module, name, other)",
        "vars(torch)['save'] = other",
        "torch.__dict__.update(save=other)",
        "table = vars(torch); table['save'] = other",
        "sys.modules['wandb'].init = other",
        "module.SummaryWriter.__init__ = other",
        "del torch.save",
        "trainer.train = handle",
        "self._trainer.train = lambda: None",
        "override_value(trainer, 'train', partial(handle, 1))",
    ],
)
def test_undeclared_patch_is_found(statement: str) -> None:
    header = "import sys, torch\nfrom queue import Queue\ndef handle(): pass\n"
    assert find_undeclared_patches(header + statement)
    assert not find_undeclared_patches(header + "self.on_end = handle; trainer.should_stop = False")


def test_all_patches_are_declared() -> None:
    allowed = {(path, name) for files in ALLOWED.values() for path, names in files.items() for name in names.split()}
    found = {
        (str(path.relative_to(RUNTIME)), name)
        for path in RUNTIME.rglob("*.py")
        if path != RUNTIME / "system/patching.py"
        for name in find_undeclared_patches(path.read_text())
    }
    assert found == allowed, "Declare a Patch (see system/patching.py), or update ALLOWED if this is not a patch"


@pytest.mark.torch
def test_targets_exist() -> None:
    """Check the spelling, also of the targets that only document an object that is passed at run time."""
    missing = set()
    for target in {each for found in read_declarations(REPOSITORY) for each in expand_target(found.target)}:
        module, _, path = target.partition(":")
        if module.partition(".")[0] in SLOW_PACKAGES:
            continue
        try:
            owner = importlib.import_module(module)
        except ModuleNotFoundError as error:
            assert error.name in OPTIONAL_PACKAGES, target
            continue
        *parents, name = path.split(".")
        for parent in parents:
            owner = getattr(owner, parent)
        if not name.endswith("*") and not isinstance(owner, dict) and not hasattr(owner, name):
            missing.add(target)
    # The runtime adds the first, and only transformers 4 has the second.
    assert missing <= {"torch.optim:Optimizer.__del__", "transformers.training_args:default_logdir"}
