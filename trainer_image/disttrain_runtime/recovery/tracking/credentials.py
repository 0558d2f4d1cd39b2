"""Encrypts the credentials in an encoded value, such as an access token that a script renews during training.

Under torchrun they would exist only in memory, but a snapshot or a checkpoint may reach a volume and a bucket. Only the
job's own restarts can decrypt them, and a later job keeps the values that its own set-up has given them.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import cache, lru_cache
from typing import Any

import xxhash

from disttrain_contract.credentials import find_credential
from disttrain_runtime.system import cipher
from disttrain_runtime.system.redaction import list_secrets

logger = logging.getLogger(__name__)

_MARK = "\0credential "
_ENCRYPTED = re.compile(r'"\\u0000credential (bytes )?([0-9a-f]+)"')
_MIN_UNNAMED_LENGTH = 10
"""Most strings are the short tags of the encoding, which this spares the search."""
_MAX_SEARCHED_ITEMS = 256
"""The strings of a longer list are searched one by one only if they have a credential when they are joined."""
_BLOCK_ITEMS, _MAX_BLOCKS = 1024, 65_536
_harmless_blocks: set[int] = set()
"""The digests of the parts of such lists in which a search has found nothing."""
_HEADER_START = re.compile(r"\n(?:Bearer|Basic|[Tt]oken) ")
"""An authorization header counts only if it is a whole string, which the joined text hides."""
_MAX_CACHED_LENGTH = 256
_find_cached_credential = lru_cache(maxsize=4096)(find_credential)
"""Every snapshot encodes the same short strings again, such as the names of parameters."""
_NAME_HINT = re.compile("auth|cookie|pass|secret|credential|sas|jwt|bearer|key|token", re.IGNORECASE)
"""Each secret name contains one of these. Searching for them spares the keys of a large dict the exact test."""
_LOGIN_NAME = re.compile(r"(?<![a-z0-9])auth\W*$", re.IGNORECASE)
"""A string with this name is usually a method, but a pair is a user and a password."""
_MAX_SEARCHED_BYTES = 1024 * 1024
"""More bytes are data, such as a corpus, which would take too long to search for each snapshot."""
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
    if len(node) == 2 and node[0] == "bytes" and types == {str}:
        with suppress(ValueError):  # These may also be two strings of the script.
            return _encrypt(node, "bytes ") if is_credential_in_bytes(bytes.fromhex(node[1]), name) else node
    if name:
        node = encrypt_items(node, name)
    if len(node) > _MAX_SEARCHED_ITEMS and not types & {list, dict}:
        texts = node if types == {str} else [item for item in node if type(item) is str]
        blocks = (texts[start : start + _BLOCK_ITEMS] for start in range(0, len(texts), _BLOCK_ITEMS))
        if all(map(_is_harmless, blocks)):
            return node
    return [encrypt_credentials(item) if type(item) in (str, list, dict) else item for item in node]


def _is_harmless(texts: list[str]) -> bool:
    """Return whether none of some strings is a credential. Each snapshot asks this again about a column of text."""
    joined = "\n".join(["", *texts])
    if (digest := xxhash.xxh3_128_intdigest(joined.encode(errors="surrogatepass"))) not in _harmless_blocks:
        if _HEADER_START.search(joined) or find_credential(joined):
            return False
        if len(_harmless_blocks) >= _MAX_BLOCKS:
            _harmless_blocks.clear()
        _harmless_blocks.add(digest)
    return not _has_own_secret(joined)


def encrypt_items(node: Any, name: str) -> Any:
    """Encrypt the strings and bytes in the node of a container, an array or a column, if its name is a secret one."""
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
        case ["bytes", str()]:
            return encrypt_credentials(node, name)
        case ["columns" | "tuples" | "lists", *_, column] | ["new", "holder", _, column]:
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
    return _ENCRYPTED.sub(lambda match: _decrypt(match, name), text)


def seal_digest(digest: str) -> str:
    """Return a digest from which nobody without the job's secret can guess the text that it was computed from."""
    return cipher.authenticate(b"digest " + digest.encode()).hex()


def can_decrypt(text: str, name: str) -> bool:
    """Return whether this job has encrypted all credentials in a text, and log it if not."""
    return all(decrypt_credentials(match[0], name) != _build_placeholder(match) for match in _ENCRYPTED.finditer(text))


def is_credential_in_bytes(data: bytes, name: str) -> bool:
    """Return whether some bytes must be encrypted, given the variable or the key that has them."""
    if len(data) > _MAX_SEARCHED_BYTES:
        return False
    try:
        text = data.decode()
    except UnicodeDecodeError:  # An image may have the form of a credential by chance, so only the name counts.
        text = _RANDOM_TEXT[: len(data)]
    return encrypt_credentials(text, name) is not text


def _has_own_secret(text: str) -> bool:
    return any(secret in text for secret in _list_own_secrets())


@cache
def _list_own_secrets() -> list[str]:
    """Return the values of the secret variables and options. A word or a number may as well be part of the data."""
    return [secret for secret in list_secrets() if not (secret.isalpha() or secret.isdigit())]


def _encrypt(node: Any, label: str = "") -> str:
    return _MARK + label + cipher.encrypt(json.dumps(node).encode()).hex()


def _decrypt(match: re.Match[str], name: str) -> str:
    if (data := cipher.decrypt(bytes.fromhex(match[2]))) is not None:
        return data.decode()
    _report_omission(name)
    return _build_placeholder(match)


def _build_placeholder(match: re.Match[str]) -> str:
    return json.dumps(["output", "bytes" if match[1] else "str", None])  # This decodes to a `Placeholder`.


@cache
def _report_omission(name: str) -> None:
    if find_credential(name):  # A name may include the key of a dictionary.
        name = "the script's state"
    logger.warning(
        "a string in %s was not restored, because it has the form or the name of a credential and was encrypted with "
        "another key, as in an earlier job. It keeps the value from this set-up, if it has one",
        name,
    )
