"""A credential in a long list is encrypted like any other, although such a list is searched as one text."""

from __future__ import annotations

import json

import pytest

from disttrain_runtime.recovery.tracking.credentials import decrypt_credentials, encrypt_credentials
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
