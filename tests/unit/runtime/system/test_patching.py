"""Tests how patches are installed, ordered, switched off and undone."""

from __future__ import annotations

import inspect
import itertools
import os
import pickle
import sys
import weakref
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

import pytest

from disttrain_contract.features import describe_mistake, parse_disabled
from disttrain_runtime.system import patching
from disttrain_runtime.system.patching import Feature, Patch, Scope, expand_target, override_value, replace_copies

LIBRARY = """
def greet(name=""): return name
class Base:
    def greet(self, name=""): return name
    @staticmethod
    def create(name): return name
    @classmethod
    def describe(cls): return cls.__name__
class Child(Base): pass
"""


@pytest.fixture
def library(monkeypatch: pytest.MonkeyPatch) -> Any:
    module = ModuleType("library")
    exec(LIBRARY, vars(module))
    monkeypatch.setitem(sys.modules, "library", module)
    return module


def declare(target: str, scope: Scope = Scope.BLOCK, feature: Feature = Feature.SEEDS, **options: Any) -> Patch:
    return Patch(target, partial(append, "!"), feature=feature, scope=scope, **options)


def append(text: str, original: Callable[..., str], *args: Any, **kwargs: Any) -> str:
    return original(*args, **kwargs) + text


@pytest.mark.parametrize("scope", Scope)
@pytest.mark.parametrize("kind", ["module", "class", "subclass", "instance"])
def test_handlers_are_undone_in_any_order(library: Any, kind: str, scope: Scope) -> None:
    instance = library.Child()
    owner = {"module": library, "class": library.Base, "subclass": library.Child, "instance": instance}[kind]
    caller, before = library if kind == "module" else instance, dict(vars(owner))
    for order in itertools.permutations("abc"):
        patch = declare("library:greet", scope)
        installed = {label: patch.install(partial(append, label), owner=owner) for label in "abc"}
        for label in order:
            assert caller.greet(name="-") == "-" + "".join(installed)
            installed.pop(label).undo()
        assert vars(owner) == before and vars(owner).get("greet") is before.get("greet")


def test_block_is_undone_after_error(library: Any) -> None:
    original = library.Base.greet
    with pytest.raises(KeyError), declare("library:Base.greet").apply():
        kept = library.Base.greet
        assert library.Base().greet("a") == "a!" and inspect.signature(kept) == inspect.signature(original)
        raise KeyError
    assert library.Base.greet is original and kept(None, "a") == "a"


def test_later_wrapper_of_program_stays(library: Any) -> None:
    with declare("library:greet").apply():
        library.greet = partial(append, "?", library.greet)
        assert library.greet() == "!?"
    assert library.greet() == "?"


def test_static_and_class_methods(library: Any) -> None:
    with declare("library:Base.create").apply(), declare("library:Base.describe").apply():
        assert library.Base().create("a") == "a!" and library.Child.describe() == "Child!"
    assert library.Base().create("a") == "a" and library.Child.describe() == "Child"


def test_replace_adds_attribute_or_changes_class(library: Any) -> None:
    instance = library.Base()
    with (
        declare("library:Base.__len__").replace(lambda original: lambda _: 3 if original is None else 0),
        declare("library:instance.__class__").replace(lambda _: library.Child, owner=instance),
    ):
        assert len(instance) == 3 and type(instance) is library.Child
    assert not hasattr(instance, "__len__") and type(instance) is library.Base


def test_missing_function(library: Any) -> None:
    with declare("library:wave", is_optional=True).apply():
        assert not hasattr(library, "wave")
    with pytest.raises(AttributeError, match="wave"):
        declare("library:wave").install()


def test_only_declared_names(library: Any) -> None:
    patch = declare("library:Base.{gr*, create}")
    with patch.apply(name="greet"):
        assert library.Base().greet() == "!"
    with pytest.raises(ValueError, match="does not declare describe"):
        patch.install(name="describe")
    with pytest.raises(ValueError, match="has alternatives"):
        patch.install()
    assert expand_target("{a,b}:C.{x, y}") == ["a:C.x", "a:C.y", "b:C.x", "b:C.y"]


def test_copies_are_replaced(library: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    user, other = ModuleType("user"), ModuleType("other")
    vars(user)["greet"], vars(other)["greet"] = library.greet, str
    monkeypatch.setitem(sys.modules, "user", user)
    monkeypatch.setitem(sys.modules, "other", other)
    replacement = declare("library:greet").install()
    replace_copies(replacement)
    assert user.greet() == "!" and other.greet is str
    assert pickle.loads(pickle.dumps(user.greet)) is library.greet
    replacement.undo()
    assert user.greet() == ""


def test_forked_child_keeps_only_process_scope(library: Any) -> None:
    with (
        declare("library:greet", Scope.PARENT).install(partial(append, "a")),
        declare("library:greet", Scope.PROCESS).install(partial(append, "b")),
    ):
        if (pid := os.fork()) == 0:
            os._exit(library.greet() != "b")
        assert os.waitpid(pid, 0)[1] == 0 and library.greet() == "ab"


def test_builtin_compares_and_pickles_as_original() -> None:
    with declare("os:stat", Scope.PARENT).install(lambda original, *args, **kwargs: original(*args, **kwargs)):
        assert os.stat in os.supports_fd and type(os.stat) is not type(len)
        data = pickle.dumps(os.stat)
    assert pickle.loads(data) is os.stat


def test_undone_patch_frees_instance(library: Any) -> None:
    instance = library.Base()
    with declare("library:Base.greet").apply(owner=instance):
        reference = weakref.ref(instance)
    del instance
    assert reference() is None


def test_switch_leaves_out_only_optional_patches(library: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(patching, "DISABLED", parse_disabled(" seeds, loops,"))
    original = library.greet
    with declare("library:greet").apply():
        assert library.greet is original
    with declare("library:greet", feature=Feature.LOOPS).apply():
        assert library.greet() == "!"


def test_wrong_names_are_described() -> None:
    assert describe_mistake("") is describe_mistake("seeds, loops") is None
    assert "'seed', which is not a feature. Use any of: atomic-saves, " in str(describe_mistake("loops,seed"))
    assert "step-counting, which cannot be switched off" in str(describe_mistake("step-counting"))
    assert parse_disabled("step-counting,seed,loops") == (Feature.LOOPS,)


def test_dependent_features_are_switched_off_too() -> None:
    assert parse_disabled("recovery,trainer") == ("recovery", "trainer", "early-fetch", "lightning", "loops")
    assert Feature.LOOPS in parse_disabled("save-protection") and len(parse_disabled("atomic-saves")) == 1


def test_override_value(library: Any) -> None:
    instance = library.Base()
    with override_value(instance, "limit", 1):
        with override_value(instance, "limit", None):
            assert instance.limit is None
        assert instance.limit == 1
    assert vars(instance) == {}
