import pytest

from disttrain_contract.credentials import (
    REDACTED,
    find_credential,
    find_credential_in_file,
    list_secret_values,
    redact_text,
)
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


@pytest.mark.parametrize("piece", ["a", "eyJ", "://a:", "a=", "a:a.", "sk-", " ", "--a ", "a='", "key", "key="])
def test_long_text_ends(piece):
    text = piece * (200_000 // len(piece))
    assert find_credential(text, text) is find_credential_in_file(text) is None
    assert redact_text(text, text) == text


@pytest.mark.parametrize("kind", TOKENS)
def test_whole_token_is_redacted(kind):
    before, _, after = redact_text(f"it is {TOKENS[kind]}").partition(REDACTED)
    assert before == "it is " and not after.strip()


@pytest.mark.parametrize(
    "template",
    [
        "postgresql://me:{}@db.invalid/data",
        "train.py --password {} --rate 0.1",
        "train.py --hub_token={} --rate 0.1",
        "train.py db.pw={} rate=0.1",
        "DB_PASSWORD='{}' python train.py",
        "KeyError: {{'api_key': '{}', 'user': 'me'}}",
        "Arguments(rate=0.1, hub_token='{}', seed=1)",
    ],
)
def test_only_the_credential_is_redacted(template):
    redacted = redact_text(template.format("summer2024"))
    assert redacted == redact_text(redacted) == template.format(REDACTED)


@pytest.mark.parametrize(
    "text",
    [
        "--pad_token=eos --token 5",
        "--password --rate 1",
        "--api-key $KEY",
        "wrong password: try again",
        "https://a:1/b@c",
        "the file lacks -----BEGIN PRIVATE KEY-----\nstep 1\n",
    ],
)
def test_ordinary_text_is_not_redacted(text):
    assert redact_text(text) == text


def test_values_of_secret_variables_are_redacted_under_any_name():
    environment = {"DB_PASSWORD": "summer2024", "SERVICE_TOKEN": RANDOM, "DB": "mysql://me:winter2025@db"}
    environment |= {"PWD": "/work/run", "EOS_TOKEN": "<|end|>", "SECRET": "1", "MODE": "training"}
    text = f"summer2024 {RANDOM} winter2025 /work/run <|end|> 1 training"
    assert redact_text(text, "", list_secret_values(environment)) == f"{REDACTED} " * 3 + "/work/run <|end|> 1 training"


def test_numeric_secret_is_not_found_inside_other_numbers():
    text = "loss 0.123456 123456.5 n01234567 pin {}."
    assert redact_text(text.format(123456), "", ["123456"]) == text.format(REDACTED)
