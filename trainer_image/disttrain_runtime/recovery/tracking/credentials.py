"""Encrypts the credentials in an encoded value, such as an access token that a script renews during training.

Under torchrun they would exist only in memory, but a snapshot or a checkpoint may reach a volume and a bucket. The key
is the job's secret, which is in none of its files. So the job's own restarts get their credentials back, and a
later job keeps the values that its own set-up has given them.

The cipher is deterministic, so that equal values have equal encodings: a keyed hash of the text authenticates it and
selects the key stream, as in SIV (Rogaway and Shrimpton 2006). It needs only the standard library, as any image must.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import logging
import os
import re
from collections.abc import Iterable
from functools import cache, lru_cache
from typing import Any

from disttrain_contract import env
from disttrain_contract.credentials import find_credential
from disttrain_runtime.system.redaction import list_secrets

logger = logging.getLogger(__name__)

_MARK = "\0credential "
_ENCRYPTED = re.compile(r'"\\u0000credential ([0-9a-f]+)"')
_UNKNOWN = json.dumps(["output", "str", None])
"""Decodes to the `Placeholder` of a string."""
_TAG_BYTES = 16
_MIN_UNNAMED_LENGTH = 10
"""Most strings are the short tags of the encoding, which this spares the search."""
_MAX_SEARCHED_ITEMS = 256
"""The strings of a longer list are searched one by one only if they have a credential when they are joined."""
_HEADER_START = re.compile(r"\n(?:Bearer|Basic|[Tt]oken) ")
"""An authorization header counts only if it is a whole string, which the joined text hides."""
_MAX_CACHED_LENGTH = 256
_find_cached_credential = lru_cache(maxsize=4096)(find_credential)
"""Every snapshot encodes the same short strings again, such as the names of parameters."""
_NAME_HINT = re.compile("auth|cookie|pass|secret|credential|sas|jwt|bearer|key|token", re.IGNORECASE)
"""Each secret name contains one of these. Searching for them spares the keys of a large dict the exact test."""
_LOGIN_NAME = re.compile(r"(?<![a-z0-9])auth\W*$", re.IGNORECASE)
"""A string with this name is usually a method, but a pair is a user and a password."""
_RANDOM_TEXT = "a1" * 8
"""This is a credential only under a name that says so."""


def encrypt_credentials(node: Any, name: str = "") -> Any:
    """Return the nodes of an `Encoder` with each credential encrypted. `name` is the variable or key of the value."""
    if type(node) is str:
        find = _find_cached_credential if (length := len(node)) <= _MAX_CACHED_LENGTH else find_credential
        if (name or length >= _MIN_UNNAMED_LENGTH) and (find(node, name) or _has_own_secret(node)):
            return node if node.startswith(_MARK) else _encrypt(node)
        return node
    if type(node) is dict:
        keys, values = node["keys"], node["values"]
        is_paired = len(keys) == len(values)  # The two lists may have been abridged.
        if not (is_paired and (str in set(map(type, values)) or has_secret_name(keys))):
            return {"keys": encrypt_credentials(keys), "values": encrypt_credentials(values)}
        named = [encrypt_credentials(v, k if type(k) is str else "") for k, v in zip(keys, values, strict=True)]
        return {"keys": encrypt_credentials(keys), "values": named}
    if type(node) is not list or not (types := set(map(type, node))) & {str, list, dict}:
        return node
    if name:
        node = encrypt_items(node, name)
    if len(node) > _MAX_SEARCHED_ITEMS and types == {str}:
        joined = "\n".join(["", *node])
        if not (_HEADER_START.search(joined) or find_credential(joined) or _has_own_secret(joined)):
            return node
    return [encrypt_credentials(item) if type(item) in (str, list, dict) else item for item in node]


def encrypt_items(node: Any, name: str) -> Any:
    """Encrypt the strings in the node of a tuple, a list, a set, an array or a column, if its name is a secret one."""
    if type(node) is not list or not _is_secret_name(name):
        return node
    name = "password" if _LOGIN_NAME.search(name) else name
    match node:
        case (
            ["tuple", _, list(items)]
            | ["values", list(items)]
            | ["groups", _, list(items)]
            | ["new", "container" | "objects", *_, list(items)]
            | ["into", _, "container", *_, list(items)]
        ):
            encrypted = [(encrypt_credentials if type(item) is str else encrypt_items)(item, name) for item in items]
            return [*node[:-1], encrypted]
        case ["columns" | "tuples" | "lists", *_, column]:
            return [*node[:-1], encrypt_items(column, name)]
        case ["shared", positions, new, known]:
            return ["shared", positions, encrypt_items(new, name), known]
        case _:
            return node


def encrypt_text(text: str, name: str) -> str:
    """Do as `encrypt_credentials` for the JSON text of a value that was encoded without its name."""
    return json.dumps(encrypt_credentials(json.loads(text), name)) if _is_secret_name(name) else text


def has_secret_name(keys: Iterable[Any]) -> bool:
    """Return whether any key of a dict, or any field of a namedtuple, may make its value a credential."""
    return any(map(_is_secret_name, filter(_NAME_HINT.search, [key for key in keys if type(key) is str])))


@lru_cache(maxsize=4096)
def _is_secret_name(name: str) -> bool:
    return bool(_NAME_HINT.search(name) and (_LOGIN_NAME.search(name) or find_credential(_RANDOM_TEXT, name)))


def decrypt_credentials(text: str, name: str) -> str:
    """Invert `encrypt_credentials` in the JSON text of its result. Those of another job become placeholders."""
    return _ENCRYPTED.sub(lambda match: _decrypt(bytes.fromhex(match[1]), name), text)


def seal_digest(digest: str) -> str:
    """Return a digest from which nobody without the job's secret can guess the text that it was computed from."""
    return _authenticate(b"digest " + digest.encode()).hex()


def _has_own_secret(text: str) -> bool:
    return any(secret in text for secret in _list_own_secrets())


@cache
def _list_own_secrets() -> list[str]:
    """Return the values of the secret variables and options. A word or a number may as well be part of the data."""
    return [secret for secret in list_secrets() if not (secret.isalpha() or secret.isdigit())]


def _encrypt(text: str) -> str:
    data = json.dumps(text).encode()
    tag = _authenticate(data)
    return _MARK + (tag + _apply_key_stream(tag, data)).hex()


def _decrypt(encrypted: bytes, name: str) -> str:
    tag = encrypted[:_TAG_BYTES]
    data = _apply_key_stream(tag, encrypted[_TAG_BYTES:])
    if hmac.compare_digest(tag, _authenticate(data)):
        return data.decode()
    _report_omission(name)
    return _UNKNOWN


@cache
def _report_omission(name: str) -> None:
    if find_credential(name):  # A name may include the key of a dictionary.
        name = "the script's state"
    logger.warning(
        "a string in %s was not restored, because it has the form or the name of a credential and was encrypted with "
        "another key, as in an earlier job. It keeps the value from this set-up, if it has one",
        name,
    )


def _authenticate(data: bytes) -> bytes:
    return hmac.digest(_get_key(), b"credential tag " + data, "sha256")[:_TAG_BYTES]


def _apply_key_stream(tag: bytes, data: bytes) -> bytes:
    stream = hashlib.shake_256(hmac.digest(_get_key(), b"credential stream " + tag, "sha256")).digest(len(data))
    return (int.from_bytes(data, "big") ^ int.from_bytes(stream, "big")).to_bytes(len(data), "big")


def _get_key() -> bytes:
    return os.environ.get(env.JOB_SECRET, "").encode() or _draw_key()


@cache
def _draw_key() -> bytes:
    """Return the key of a process that no operator has started."""
    return os.urandom(32)
