"""A credential is encrypted in any kind of container, including a long list, which is searched as one text."""

from __future__ import annotations

import io
import json
from collections import deque
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import Mock

import numpy as np
import pytest

from disttrain_contract import env
from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.state.rank_state import to_bytes
from disttrain_runtime.recovery.tracking import credentials, encoding
from disttrain_runtime.recovery.tracking.credentials import decrypt_credentials, encrypt_credentials
from support.harness.tracked_state import Process
from support.tokens import HUGGING_FACE, make_text

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("position", [0, 300])
@pytest.mark.parametrize(
    "secret", [HUGGING_FACE, "Bearer made-up-0", f"Basic {make_text(20)}=", f"token 1{make_text(20)}"]
)
def test_credential_in_a_long_list(secret: str, position: int) -> None:
    items = [f"sample {number}" for number in range(300)]
    items.insert(position, secret)
    encrypted = json.dumps(encrypt_credentials(items))
    assert secret not in encrypted and json.loads(decrypt_credentials(encrypted, "items")) == items


def test_search_of_a_long_list_is_repeated_only_where_it_has_changed(monkeypatch) -> None:
    items = [None, *(f"caption number {number}" for number in range(5000))]
    encrypt_credentials(items)
    monkeypatch.setattr(credentials, "find_credential", find := Mock(wraps=credentials.find_credential))
    assert encrypt_credentials([*items, "one more"])[:-1] == items and find.call_count == 1
    items[2000] = HUGGING_FACE
    assert all(HUGGING_FACE not in json.dumps(encrypt_credentials(items)) for _ in range(2))


class Config(NamedTuple):
    rate: float
    password: str


HOLDERS = {
    "attribute": ("password", lambda secret: secret),
    "tuple": ("auth", lambda secret: ("user", secret)),
    "list": ("password", lambda secret: [secret]),
    "set": ("api_key", lambda secret: frozenset([secret])),
    "nested tuples": ("credentials", lambda secret: (("user", secret),)),
    "namedtuple": ("value", lambda secret: Config(0.1, secret)),
    "namedtuple under a name": ("credentials", lambda secret: Config(0.1, secret)),
    "array of objects": ("auth", lambda secret: np.array([["user", secret]], object)),
    "dict in an array": ("value", lambda secret: np.array([{"password": secret}, 1], object)),
    "tuple in an object": ("value", lambda secret: SimpleNamespace(auth=("user", secret))),
    "long list": ("auth", lambda secret: [("user", secret)] * 300),
    "records": ("value", lambda secret: [{"auth": ("user", secret)} for _ in range(300)]),
    "long dict": ("value", lambda secret: {str(key): 1 for key in range(300)} | {"auth": ("user", secret)}),
}


def create_process(name, value):
    process = Process(lambda: None)
    setattr(process.owner, name, value)
    return process


def is_stored(secret, saved):
    forms = (secret,) if type(secret) is str else (secret.hex(), secret.decode("latin-1"))
    parts = [part for each in saved.entries.values() for part in (each.text.encode(), *map(to_bytes, each.tensors))]
    return any(form.encode("latin-1") in part for form in forms for part in parts)


@pytest.mark.parametrize(("secret", "own"), [("hunter2", "its own"), (b"hunter2", b"its own"), (b"\xffkey", b"\xfe")])
@pytest.mark.parametrize("holder", HOLDERS)
def test_password_is_known_by_the_name_of_its_holder(holder, secret, own, monkeypatch):
    name, hold = HOLDERS[holder]
    monkeypatch.setenv(env.JOB_SECRET, "first job")
    saved = create_process(name, hold(secret)).save()
    assert not is_stored(secret, saved)
    for job, expected in (("first job", secret), ("later job", own)):
        monkeypatch.setenv(env.JOB_SECRET, job)
        new = create_process(name, hold(own))
        assert new.load(saved) == {} and repr(getattr(new.owner, name)) == repr(hold(expected))


@pytest.mark.parametrize(
    ("name", "value", "is_secret"),
    [
        ("value", HUGGING_FACE.encode(), True),
        ("value", b"postgres://user:hunter2@db/runs", True),
        ("token", b"\xff" + bytes(range(31)), True),
        pytest.param("value", b" " * 70_000 + HUGGING_FACE.encode(), True, id="long"),
        ("token", b"\xe2\x96", False),
        ("token", b" the", False),
        ("image", b"\xff://a:b@", False),
        ("value", ["bytes", "no digits"], False),
    ],
)
def test_later_job_gets_the_bytes_that_are_no_credential(name, value, is_secret, monkeypatch):
    saved = create_process(name, value).save()
    assert not (is_secret and is_stored(value, saved))
    monkeypatch.setenv(env.JOB_SECRET, "later job")
    new = create_process(name, b"its own")
    assert new.load(saved) == {} and getattr(new.owner, name) == (b"its own" if is_secret else value)


@pytest.mark.parametrize("holder", [list, set, deque, lambda items: {"queue": list(items)}])
def test_later_job_does_not_lose_items_silently(holder, monkeypatch):
    old = create_process("urls", holder([]))
    old.owner.urls = holder([f"postgres://user:hunter{number}@db/runs" for number in range(3)])
    saved = old.save()
    monkeypatch.setenv(env.JOB_SECRET, "later job")
    assert list(create_process("urls", holder([])).load(saved).values()) == [Deviation.INCOMPLETE]


def read_buffer(value):
    contents = value.getvalue() if isinstance(value, io.IOBase) else value
    return contents.encode() if type(contents) is str else bytes(contents)


BUFFERS = {
    "bytearray": (bytearray, lambda value, data: value.__init__(data)),
    "BytesIO": (io.BytesIO, lambda value, data: (value.truncate(0), value.write(data))),
    "StringIO": (lambda data: io.StringIO(data.decode()), lambda f, data: (f.truncate(0), f.write(data.decode()))),
}


@pytest.mark.parametrize("is_in_place", [False, True], ids=["new", "in place"])
@pytest.mark.parametrize(
    ("name", "secret"),
    [("value", HUGGING_FACE.encode()), ("password", b"hunter2"), ("value", b" " * 70_000 + HUGGING_FACE.encode())],
    ids=["form", "name", "long"],
)
@pytest.mark.parametrize("kind", BUFFERS)
def test_credential_in_a_buffer(kind, name, secret, is_in_place, monkeypatch):
    create, write = BUFFERS[kind]
    old, same, later = (Process(lambda: SimpleNamespace(**{name: create(b"its own")})) for _ in range(3))
    if is_in_place:
        write(getattr(old.owner.value, name), secret)
    else:
        setattr(old.owner.value, name, create(secret))
    monkeypatch.setenv(env.JOB_SECRET, "first job")
    assert not is_stored(secret.strip(), saved := old.save())
    for job, new, expected in (("first job", same, secret), ("later job", later, b"its own")):
        monkeypatch.setenv(env.JOB_SECRET, job)
        assert new.load(saved) == {} and read_buffer(getattr(new.owner.value, name)) == expected


@pytest.mark.parametrize("create", [list, lambda items: np.array(items, object)], ids=["list", "array"])
def test_password_that_training_changes_in_place(create, monkeypatch):
    old, new = (Process(lambda: SimpleNamespace(auth=create(["user", "its own"]))) for _ in range(2))
    old.owner.value.auth[1] = "hunter2"
    saved = old.save()
    assert saved.entries and not any("hunter2" in entry.text for entry in saved.entries.values())
    monkeypatch.setenv(env.JOB_SECRET, "later job")
    assert new.load(saved) == {} and list(new.owner.value.auth) == ["user", "its own"]


def test_later_job_gets_the_other_fields_of_a_namedtuple(monkeypatch):
    saved = create_process("value", Config(0.1, "hunter2")).save()
    monkeypatch.setenv(env.JOB_SECRET, "later job")
    new = create_process("value", Config(0.5, "its own"))
    assert new.load(saved) == {} and new.owner.value == (0.1, "its own")


def test_password_that_an_earlier_release_has_stored_loads():
    saved = create_process("auth", ()).save()
    saved.entries["owner=auth"] = encoding.Encoded(json.dumps(["tuple", "builtins:tuple", ["user", "hunter2"]]))
    new = Process(lambda: None)
    assert new.load(saved) == {} and new.owner.auth == ("user", "hunter2")
