"""The filter removes credentials from copies, and leaves everything else as it is."""

from __future__ import annotations

import json
import logging
import pickle
import sys
from argparse import Namespace
from collections import OrderedDict
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.messages import Checkpoint, FileWarning
from disttrain_runtime.rank.reporting import configure_logging
from disttrain_runtime.system.redaction import redact_config_file, redact_message, redact_report, redact_settings
from support.tokens import HUGGING_FACE


class Login(NamedTuple):
    user: str
    code: str | None


@pytest.fixture(autouse=True)
def set_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DB_PASSWORD", "summer2024")
    monkeypatch.setenv("STORE_CREDENTIALS", "default")
    monkeypatch.setattr(sys, "argv", ["train.py", "--api-key", "winter2025"])


def test_settings_are_copied_without_their_credentials() -> None:
    def describe(token: str | None, code: str | None, key: str | None) -> dict[str, object]:
        return {"hub": token, "options": Namespace(password=key, logins=[Login("me", code)]), "a": OrderedDict(b=code)}

    settings = describe(HUGGING_FACE, "summer2024", "short")
    assert pickle.loads(pickle.dumps(redact_settings(settings))) == describe(None, None, None)
    assert settings == describe(HUGGING_FACE, "summer2024", "short")


def test_ordinary_settings_are_the_same_object() -> None:
    settings: dict[str, object] = {"pad_token": "<pad>", "password": "", "prompt": "Never print password='example'."}
    settings |= {"itself": settings, "function": print, "vocabulary": {"secret": 5}}
    assert redact_settings(settings) is settings
    data = json.dumps({"eos_token": "</s>"}).encode()
    assert redact_config_file("tokenizer_config.json", data) is data


def test_configuration_keeps_words_numbers_and_special_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CACHE_PASSWORD", "123456")
    config = {"rope_type": "default", "labels": ["n01234567", "123456"], "speaker_id_token": "<|id|>"}
    assert redact_config_file("config.json", data := json.dumps(config).encode()) is data
    assert redact_settings({"db_pass": "123456", "login": ["default"]}) == {"db_pass": None, "login": [None]}


def test_settings_in_bytes():
    settings = {"password": b"\xffhunter2", "url": b"redis://user:hunter2@db/\xff", "separator": b"\xff\n"}
    assert redact_settings(settings) == settings | {"password": None, "url": b"redis://user:[redacted]@db/\xff"}


def test_object_whose_copy_shares_its_attributes_is_unchanged() -> None:
    class Client(Namespace):
        def __setstate__(self, state: dict[str, object]) -> None:
            self.__dict__ = state

    class Singleton(Namespace):
        def __copy__(self) -> Singleton:
            return self

    client, singleton = Client(api_key="key"), Singleton(api_key="key")
    assert redact_settings([client, singleton])[0].api_key is None
    assert redact_settings(SimpleNamespace(api_key="key")).api_key is None
    assert client.api_key == singleton.api_key == "key"


def test_dictionary_loses_the_credentials_in_its_attributes() -> None:
    settings = OrderedDict(api_key="spring2027")
    vars(settings).update(settings)  # As in EasyDict.
    assert b"spring2027" not in pickle.dumps(redact_settings(settings))
    assert vars(settings) == settings == {"api_key": "spring2027"}


def test_message_loses_the_values_of_variables_and_options() -> None:
    assert redact_message("summer2024 or winter2025 by default") == "[redacted] or [redacted] by default"


def test_report_keeps_its_paths() -> None:
    checkpoint = Checkpoint(step=1, path="/checkpoints/summer2024", digest="", time="", incarnation=1)
    warning = FileWarning(reason="Lost", message="summer2024")
    report = redact_report(Report(incarnation=1, state=AgentState.FAILED, checkpoint=checkpoint, file_warning=warning))
    assert (report.checkpoint, report.file_warning) == (checkpoint, FileWarning(reason="Lost", message="[redacted]"))


def test_handlers_of_the_script_get_redacted_lines(caplog: pytest.LogCaptureFixture) -> None:
    configure_logging()
    logging.getLogger("disttrain_runtime.any").warning("cannot log in: %s", ValueError(HUGGING_FACE))
    assert caplog.messages == ["cannot log in: [redacted]"]
