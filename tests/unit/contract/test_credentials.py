import pytest

from disttrain_contract.credentials import find_credential, find_credential_in_file
from support.tokens import AWS_ID, TOKENS, make_text

RANDOM = make_text(40, "0123456789abcdef")


@pytest.mark.parametrize("kind", TOKENS)
def test_token_of_known_issuer(kind):
    for text in (TOKENS[kind], f'{{"value": "{TOKENS[kind]}"}}', f"export VALUE={TOKENS[kind]}\r\n"):
        assert find_credential(text) == find_credential_in_file(text) == kind


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("header", "Bearer " + "made-up-0"),
        ("client.headers['Authorization']", "anything"),
        ("X-Api-Key", "short"),
        ("accessToken", "short"),
        ("self._refresh_token", "short"),
        ("AWS_SECRET_ACCESS_KEY", "short"),
        ("client._token", RANDOM),
        ("url", f"https://bucket.invalid/shard?X-Amz-Signature={RANDOM}"),
        ("url", "postgresql://me:" + "word@db.invalid/data"),
    ],
)
def test_credential_in_memory(name, value):
    assert find_credential(value, name)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("tokenizer.pad_token", "<|reserved_special_token_250|>"),
        ("token", "hello"),
        ("next_page_token", RANDOM),
        ("ContinuationToken", RANDOM),
        ("cache_key", RANDOM),
        ("commit", RANDOM),
        ("password", ""),
        ("title", "Basic arithmetic"),
        ("text", "Bearer of bad news"),
        ("peptide", AWS_ID),
        ("run", "sk-learn-baseline-with-1000-trees-and-depth-8"),
        ("url", "https://host.invalid:8080/a@b"),
    ],
)
def test_ordinary_state(name, value):
    assert find_credential(value, name) is None


@pytest.mark.parametrize(
    "text",
    [
        f"WANDB_API_KEY={RANDOM}",
        f'{{"client_secret": "{RANDOM}"}}',
        f"users:\n- user:\n    token: {RANDOM}\n",
        f"[default]\r\naws_secret_access_key = {make_text(40)}\r\n",
        f"index-url = https://me:{RANDOM}@index.invalid/simple",
    ],
)
def test_credential_in_file(text):
    assert find_credential_in_file(text)


@pytest.mark.parametrize(
    "text",
    [
        "export HF_TOKEN=hf_" + "x" * 34,
        "api_key: YOUR_API_KEY_GOES_HERE_123",
        "api_key: ${oc.env:WANDB_API_KEY}",
        "credentials: /var/run/keys/account-2024",
        "private_key: keys/deploy-2024-key.pem",
        '{"eos_token": "<|end_of_text_128001|>", "password": 20123, "secret": 3595}',
        "postgresql://user:" + "password@localhost/db",
        f"{AWS_ID},0.5\n{'ACDEFGHIKL' * 4},0.7\n",
        f"revision: {RANDOM}",
    ],
)
def test_ordinary_file(text):
    assert find_credential_in_file(text) is None


@pytest.mark.parametrize("piece", ["a", "eyJ", "://a:", "a=", "a:a.", "sk-", " "])
def test_long_text_ends(piece):
    text = piece * (200_000 // len(piece))
    assert find_credential(text, text) is find_credential_in_file(text) is None
