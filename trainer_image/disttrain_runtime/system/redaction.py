"""The filter for everything that only the runtime writes: logs, reports, and the settings in its checkpoints.

It removes what `disttrain_contract.credentials` recognizes by its form or its name, and the values of this process's
secret variables and options wherever they appear. A file that the script saves itself never passes through it.
"""

from __future__ import annotations

import copy
import json
import logging
import os
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass, replace
from functools import cache, lru_cache
from itertools import islice
from types import ModuleType
from typing import Any, TypeVar

from disttrain_contract import env
from disttrain_contract.credentials import (
    REDACTED,
    find_credential,
    is_common_value,
    list_secret_arguments,
    list_secret_values,
    redact_text,
)

logger = logging.getLogger(__name__)

ReportT = TypeVar("ReportT")

_MAX_DEPTH = 8
_MAX_LENGTH = 16384
_MAX_VALUES = 20_000
_MAX_ITEMS = 1024
"""Settings may include a vocabulary or a dataset, and every snapshot searches them again."""
_LOGIN_NAME = re.compile(r"pass|pin|key|token|auth|login", re.IGNORECASE)
_SPECIAL_TOKEN = re.compile(r"<[^<>]+>|\[[A-Z_]+\]")


def list_secrets() -> tuple[str, ...]:
    """Return the credentials in this process's variables and arguments, and in the job's command."""
    return _list_secrets(tuple(os.environ.items()), tuple(sys.argv))


@lru_cache(maxsize=1)
def _list_secrets(variables: tuple[tuple[str, str], ...], arguments: tuple[str, ...]) -> tuple[str, ...]:
    environment = dict(variables)
    secrets = {*list_secret_values(environment), *list_secret_arguments(arguments)}
    with suppress(ValueError, TypeError):  # The agent reports a malformed variable, and that report comes here.
        run = env.run_from_json(environment.get(env.RUN, "{}"))
        secrets.update(list_secret_arguments([*run.command, *run.args]))
    return tuple(sorted(secrets, key=lambda secret: (-len(secret), secret)))


def redact_message(text: str, secrets: tuple[str, ...] | None = None) -> str:
    """Return a message, a traceback or lines of a log without their credentials.

    A frequent caller passes its result of `list_secrets`, which takes longer than filtering a line.
    """
    return redact_text(text, "", list_secrets() if secrets is None else secrets)


def redact_report(report: ReportT) -> ReportT:
    """Return a message of the contract without the credentials in its prose. Names, paths and digests stay."""
    secrets = list_secrets()

    def visit(value: Any, name: str) -> Any:
        if type(value) is str:
            return redact_text(value, "", secrets) if " " in value or name in ("message", "traceback") else value
        if type(value) is tuple:
            return tuple(visit(item, name) for item in value)
        if is_dataclass(value) and not isinstance(value, type):
            return replace(value, **{f.name: visit(getattr(value, f.name), f.name) for f in fields(value)})
        return value

    redacted: ReportT = visit(report, "")
    return redacted


def redact_settings(settings: Any, name: str = "") -> Any:
    """Return a copy of a configuration without its credentials, or the same object if it has none.

    A value that is only a credential becomes None, with which libraries look for one in the environment.
    """
    return _SettingsFilter().visit(settings, name, _MAX_DEPTH)


def redact_config_file(name: str, data: bytes) -> bytes:
    """Return the contents of a file of `save_pretrained`, without the credentials if it is a configuration."""
    if name.endswith("config.json"):
        with suppress(ValueError):
            if (redacted := redact_settings(config := json.loads(data))) is not config:
                return json.dumps(redacted, indent=2).encode() + b"\n"
    return data


class _SettingsFilter:
    """Copies the containers and objects on the way to a credential, and shares all others with the original."""

    def __init__(self) -> None:
        self._secrets = list_secrets()
        self._results: dict[int, tuple[Any, Any]] = {}
        self._budget = _MAX_VALUES

    def visit(self, value: Any, name: str, depth: int) -> Any:
        if type(value) is str:
            redacted = _redact_value(value, name, self._secrets) if 0 < len(value) <= _MAX_LENGTH else value
            if redacted == value:
                return value
            _report_omission(name)
            return None if redacted == REDACTED else redacted
        if type(value) is bytes and len(value) <= _MAX_LENGTH:
            result = self.visit(text := value.decode(errors="surrogateescape"), name, depth)
            return value if result is text else result and result.encode(errors="surrogateescape")
        self._budget -= 1
        if not depth or self._budget < 0 or value is None or isinstance(value, int | float | type | ModuleType):
            return value
        if id(value) not in self._results:
            self._results[id(value)] = value, value  # This ends a cycle, and keeps the address from being reused.
            with suppress(Exception):  # The script's objects may fail in any way when they are inspected.
                self._results[id(value)] = value, self._visit_members(value, name, depth - 1)
        return self._results[id(value)][1]

    def _visit_members(self, value: Any, name: str, depth: int) -> Any:
        if type(value).__module__.startswith("omegaconf."):
            return self._visit_omegaconf(value, depth)
        if isinstance(value, list | tuple):
            items = [self.visit(item, name, depth) for item in value[:_MAX_ITEMS]]
            if all(new is old for new, old in zip(items, value, strict=False)):
                return value
            return getattr(value, "_make", type(value))([*items, *value[_MAX_ITEMS:]])
        # A function is pickled by its name, and a module of torch is no setting. An EasyDict has each value twice.
        attributes = {} if callable(value) else self._list_changes(getattr(value, "__dict__", {}), depth)
        entries = self._list_changes(value, depth) if isinstance(value, dict) else {}
        if not (attributes or entries) or (copied := copy.copy(value)) is value:
            return value
        if attributes:
            if vars(copied) is vars(value):  # `__setstate__` has given the copy the script's own dictionary.
                object.__setattr__(copied, "__dict__", dict(vars(value)))
            vars(copied).update(attributes)
        if entries:
            dict.update(copied, entries)
        return copied

    def _list_changes(self, members: Mapping[Any, Any], depth: int) -> dict[Any, Any]:
        pairs = list(islice(members.items(), _MAX_ITEMS))
        return {key: new for key, old in pairs if (new := self.visit(old, str(key), depth)) is not old}

    def _visit_omegaconf(self, config: Any, depth: int) -> Any:
        """Visit a configuration of OmegaConf. A part is pickled with its root, whose credentials therefore count."""
        omegaconf = sys.modules["omegaconf"].OmegaConf

        def convert(node: Any) -> Any:
            try:
                return omegaconf.to_container(node, resolve=True)
            except Exception:  # A resolver may raise anything.
                return omegaconf.to_container(node)

        if not omegaconf.is_config(config):
            return config
        root = convert(config._get_root())
        if self.visit(root, "", _MAX_DEPTH) is root:
            return config
        return omegaconf.create(self.visit(convert(config), "", depth + 1), flags={"allow_objects": True})


@cache
def _report_omission(name: str) -> None:
    if os.environ.get("RANK", "0") == "0":
        logger.info("the setting %s has a credential, which is left out of disttrain's own checkpoints", name)


@lru_cache(maxsize=4096)
def _redact_value(text: str, name: str, secrets: tuple[str, ...]) -> str:
    if not _LOGIN_NAME.search(name):  # A model needs its `rope_type`, even if a password is "default" too.
        secrets = tuple(secret for secret in secrets if not is_common_value(secret))
    is_special_token = name.endswith("_token") and _SPECIAL_TOKEN.fullmatch(text)
    redacted = redact_text(text, "" if is_special_token else name, secrets)
    # Prose such as a prompt or a chat template may only mention a password, and a changed one changes the model.
    is_certain = redacted == REDACTED or find_credential(text) or any(secret in text for secret in secrets)
    return redacted if is_certain or " " not in text else text
