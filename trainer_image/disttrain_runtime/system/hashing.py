"""Hashes the strings of a script, so that a later process can tell whether they have changed. Does no I/O.

A later job may have nothing but the job's folder, so whatever it can compare, a reader of that folder can test guesses
against. A key that is kept elsewhere would prevent that, but a job that lacks it could not recognize its own training.
So credentials, which do not define a training, are removed before a string is hashed. All other hashes are stored only
as a password would be, with a salt that differs from job to job and with a function that makes each guess slow.

A process compares plain hashes. `seal_hashes` salts them for a file, and `open_hashes` finds the process's own in one.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import re
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from typing import Any

from disttrain_contract import env
from disttrain_contract.credentials import list_secret_values, redact_text
from disttrain_runtime.system.redaction import list_secrets

_PLAIN = re.compile(r"[0-9a-f]{16}")
_SALTED = re.compile(r"([0-9a-f]{16}):[0-9a-f]{16}")
_SLOW = re.compile(r"([0-9a-f]{16})::[0-9a-f]{16}")
_ITERATIONS = 10_000
"""Each start hashes up to a thousand strings, so one may take only a few milliseconds."""
_CODE = frozenset({"modules", "loops"})
"""The tables of a record that hold digests of code. There are many, and a guess would have to be a whole file."""
_NUMBERS = frozenset({"hyperparameters", "numbers"})
"""The tables of a record that hold numbers as text. One with 16 digits must not be taken for a hash."""
_aliases: dict[str, str] = {}
"""This process's hashes, by those that 0.7.0 and earlier have stored for the same values with their credentials."""


def hash_description(description: object) -> str:
    """Return a short hash of a JSON value. Other objects count by their type, because a repr may hold an address."""
    text = json.dumps(description, sort_keys=True, skipkeys=True, default=lambda value: type(value).__qualname__)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


class TextHasher:
    """Hashes strings without their credentials. Create one for each description.

    Args:
        variables: The script's global variables. A credential there or in `list_secrets` counts under any name.
    """

    def __init__(self, variables: Mapping[str, object] | None = None) -> None:
        texts = {name: value for name, value in list((variables or {}).items()) if type(value) is str}
        self._secrets = [*list_secrets(), *list_secret_values(texts)]

    def __call__(self, text: str, name: str = "") -> str:
        """Return the hash of a string, given the variable, attribute or key that holds it."""
        digest = hash_description(redact_text(text, name, self._secrets))
        add_alias(hash_description(text), digest)
        return digest


def hash_with_secret(text: str) -> str:
    """Return a hash that only the processes of this job can compute, so that no reader can test guesses against it."""
    key = os.environ.get(env.JOB_SECRET) or os.environ.get(env.PREFIX + "JOB_UID", "")
    return hmac.digest(key.encode(), f"hash of {text}".encode(errors="replace"), "sha256").hex()[:16]


def add_alias(earlier: str, current: str) -> None:
    """Let `open_hashes` take the hash that an earlier release has stored for this one."""
    if earlier != current:
        _aliases[earlier] = current


def seal_hashes(record: Any, job_uid: str) -> Any:
    """Return a JSON value in which each result of `hash_description` is hashed again, after its salt and colons."""
    key = hash_description(["key", job_uid])
    salted = _map_strings(record, lambda text: _seal(text, key) if _PLAIN.fullmatch(text) else text)
    return _map_strings(salted, lambda text: _slow_down(text) if _SALTED.fullmatch(text) else text, _NUMBERS | _CODE)


def list_hashes(record: Any) -> frozenset[str]:
    """Return the results of `hash_description` in a JSON value."""
    return frozenset(filter(_PLAIN.fullmatch, _list_strings(record)))


def open_hashes(record: Any, known: frozenset[str]) -> Any:
    """Invert `seal_hashes` for the `known` hashes. The others stay sealed, and so differ from all of those.

    The plain hashes of 0.7.0 and earlier are accepted too.
    """
    current = _aliases | {digest: digest for digest in known}
    texts = set(_list_strings(record))
    keys, slow_keys = ({match[1] for match in map(form.fullmatch, texts) if match} for form in (_SALTED, _SLOW))
    salted = {_seal(digest, key): current[digest] for key in keys | slow_keys for digest in current}
    current |= salted
    candidates = {text for text in salted if text.partition(":")[0] in slow_keys}
    # The many digests of code come last, because they seldom occur outside their tables too.
    for group in (candidates - texts, candidates & texts):
        if any(_SLOW.fullmatch(text) for text in texts - current.keys()):
            current |= {_slow_down(text): salted[text] for text in group}
    return _map_strings(record, lambda text: current.get(text, text))


@lru_cache(maxsize=16384)  # The records of a sweep are read before each of its calls.
def _seal(digest: str, key: str) -> str:
    return f"{key}:{hmac.digest(key.encode(), digest.encode(), 'sha256').hex()[:16]}"


@lru_cache(maxsize=16384)
def _slow_down(salted: str) -> str:
    key, _, digest = salted.partition(":")
    return f"{key}::{hashlib.pbkdf2_hmac('sha256', digest.encode(), key.encode(), _ITERATIONS).hex()[:16]}"


def _list_strings(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _list_strings(item)


def _map_strings(value: Any, convert: Callable[[str], str], skipped: frozenset[str] = _NUMBERS) -> Any:
    if isinstance(value, str):
        return convert(value)
    if isinstance(value, Mapping):
        return {
            key: item if key in skipped and isinstance(item, Mapping) else _map_strings(item, convert, skipped)
            for key, item in value.items()
        }
    return [_map_strings(item, convert, skipped) for item in value] if isinstance(value, list | tuple) else value
