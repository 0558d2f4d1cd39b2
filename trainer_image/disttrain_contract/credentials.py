"""Recognizes the common forms of credentials, to keep them out of all that disttrain writes and uploads.

A false match costs a job its state or a file, so text counts only if it has the form that an issuer gives its tokens,
or if its name leaves no doubt. In training code, "token" and "key" usually mean something else. All functions take
time in proportion to the length of the text. `redact_text` is the filter for whatever is stored or reported.
"""

from __future__ import annotations

import re
import string
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache

REDACTED = "[redacted]"
"""Stands in place of a credential."""

# A match begins only at the start of a word, which also keeps a long word from being searched once per character.
_START = r"(?<![A-Za-z0-9_-])"
# A placeholder, such as a prefix followed by a row of x, does not mix the cases.
_MIXED_CASE = r"(?=[\w-]{0,60}[A-Z])(?=[\w-]{0,60}[a-z])"
_MIN_SECRET_LENGTH = 16
"""Each match of `_TOKENS` and of `_SETTING` must contain this many characters in a row without any whitespace."""
_TOKENS = {  # Each form begins with one of `_TOKEN_HINTS`.
    "a private key": r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY(?: BLOCK)?-----[\s\S]{1,200}?[A-Za-z0-9+/]{60}",
    "a Hugging Face token": rf"(?:hf|api_org)_{_MIXED_CASE}[A-Za-z0-9]{{34,40}}\b",
    "a GitHub token": rf"(?:gh[pousr]_{_MIXED_CASE}[A-Za-z0-9]{{36}}|github_pat_{_MIXED_CASE}\w{{50}})",
    "a GitLab token": rf"gl(?:pat|dt|rt)-{_MIXED_CASE}[\w-]{{20}}",
    "a Weights & Biases key": rf"wandb_v1_{_MIXED_CASE}\w{{40}}",
    "a Slack token": r"xox[abeprs]-\d{8,}-[\w-]{16}|hooks\.slack\.com/services/T\w{6,12}/B\w{6,12}/\w{24}",
    "a Google credential": rf"(?:AIza|ya29\.(?:c\.)?|GOCSPX-){_MIXED_CASE}[\w-]{{28}}",
    "a Databricks token": r"dapi[0-9a-f]{32}\b",
    "a PyPI token": r"pypi-AgE[\w-]{50}",
    "an API key": rf"(?:sk-|sk_live_|gsk_|nvapi-|npm_|dckr_pat_){_MIXED_CASE}(?=[\w-]{{0,60}}\d)[\w-]{{27}}",
    "an Azure key": r"(?:AccountKey|SharedAccessKey)=[A-Za-z0-9+/]{43}",
    # The ID alone is public, and a peptide or a product code can have its form. AWS's documentation uses EXAMPLE.
    "an AWS access key": (
        r"A[KS]IA[A-Z0-9]{16}(?<!EXAMPLE)\b[\s\S]{1,80}?(?<![\w+/])(?=[\w+/]{0,39}[a-z])[A-Za-z0-9+/]{40}(?![\w+/])"
    ),
    "a JSON Web Token": r"eyJ[\w-]{10,2000}\.eyJ[\w-]{10,16000}\.[\w-]{16}",
}
_FORMS = "|".join(f"({form})" for form in _TOKENS.values())
# Every form begins with ten characters that are not whitespace. Testing that first makes a search four times as fast.
_TOKEN = re.compile(rf"(?=\S{{10}}){_START}(?:{_FORMS})", re.ASCII)
_AUTHORIZATION = re.compile(r"(?:Bearer \S{8,}|(?:Basic|Token|token) (?=\S*[\d=])[\w+/=.-]{16,})", re.ASCII)
_SIGNED_URL = re.compile(r"[?&](?:X-Amz-Signature|X-Goog-Signature|Signature|sig|access_token|api_key)=[\w%+/.-]{20}")
_URL_PASSWORD = re.compile(r"://[^/\s:@]{0,200}:([^/\s@]{1,2000})@")
_SECRET_NAME = re.compile(
    r"(?:^|_)(?:authorization|cookie|password|passwd|passphrase|secret|credentials?|sas|jwt|bearer"
    r"|(?:api|secret|access|account|private|subscription)_?key(?:_data)?|client_key_data"
    r"|(?:access|refresh|auth|api|bearer|session|security|id|sas|oauth|hf|hub|github|gitlab|vault)_?token)$"
)
_SETTING = re.compile(
    _START + r"""([\w-]{1,60})["']?[ \t]{0,40}[:=][ \t]{0,40}["']?([\w+/=.~!@#%^&*-]{16,})(?=["',;\s]|$)""", re.ASCII
)
_PLACEHOLDER = re.compile(r"^[$<{%]|\*\*\*|xxxx|your|example|changeme|placeholder|^pass(?:word)?$", re.IGNORECASE)

# The forms above match only as much of a credential as it takes to recognize it. These match all of it.
_WHOLE_PRIVATE_KEY = re.compile(_TOKENS["a private key"] + r"[\s\S]*?(?:-----END [A-Z ]{0,40}-----|\Z)")
_WHOLE_TOKEN = re.compile(_TOKEN.pattern + r"[\w+=-]*", re.ASCII)
_WHOLE_SIGNATURE = re.compile(_SIGNED_URL.pattern + r"[\w%+/.=-]*")
_AUTHORIZATION_IN_TEXT = re.compile(r"\b(Bearer|Basic) (?=\S{0,200}[\d=])[\w+/=.~-]{16,}", re.ASCII)
# An option with its value, an assignment without spaces as in a command line, or a name with a quoted value.
_NAMED_VALUE = re.compile(
    _START + r"""(?=(--[\w-]{1,60}[ =]|[\w-]{1,60}(?:=|["']? ?[:=] ?(?=["'])))("[^"\n]{1,2000}"|'[^'\n]{1,2000}'|"""
    r"""[^\s"'$<{%-][^\s"',;&)]{0,2000}))""",
    re.ASCII,
)
# Every log passes through the filter, and these plain searches spare most of it the slowest patterns.
_TOKEN_HINTS = (
    "hf_", "api_org_", "ghp_", "gho_", "ghu_", "ghs_", "ghr_", "github_pat_", "glpat-", "gldt-", "glrt-", "wandb_v1_",
    "xox", "hooks.slack", "AIza", "ya29.", "GOCSPX-", "dapi", "pypi-", "sk-", "sk_live_", "gsk_", "nvapi-", "npm_",
    "dckr_pat_", "Key=", "AKIA", "ASIA", "eyJ",
)  # fmt: skip
_NAME_HINTS = (
    "authorization", "cookie", "passw", "passphrase", "pw", "secret", "credential", "sas", "jwt", "bearer", "key",
    "token=", "token ", "token:", "token'", 'token"',
)  # fmt: skip
_NAME_CHARACTERS = string.ascii_lowercase + string.digits + "_-"
_SHORT_SECRET_NAME = re.compile(r"(?:^|_)(?:pw|pwd)$")
_SECRET_VARIABLE = re.compile(r"(?:^|_)(?:token|key|pass|pat|auth)$")
_WORD = re.compile(r"[a-z]{1,8}")
"""A secret such as "default" counts only as a whole value, because it also occurs in unrelated text."""
_MIN_VARIABLE_LENGTH = 6
"""A shorter value of a variable would be found in unrelated text."""
_MAX_VARIABLE_LENGTH = 16384
"""A script may have a whole corpus in a variable."""


def redact_text(text: str, name: str = "", secrets: Collection[str] = ()) -> str:
    """Return a string with `REDACTED` in place of each credential in it.

    Args:
        text: A value, a command line or a message.
        name: The variable, attribute or dictionary key that holds it, as in `find_credential`.
        secrets: The result of `list_secret_values`.
    """
    if text in secrets or _is_named_secret(name, text):
        return REDACTED
    for secret in secrets:
        if secret not in text or _WORD.fullmatch(secret):
            continue
        if secret.isdigit():  # Any loss may have these digits.
            text = re.sub(rf"(?<![\w.]){secret}(?!\w|\.\d)", REDACTED, text)
        else:
            text = text.replace(secret, REDACTED)
    if _AUTHORIZATION.fullmatch(text):
        return REDACTED
    text = _WHOLE_PRIVATE_KEY.sub(REDACTED, text)
    if any(hint in text for hint in _TOKEN_HINTS):
        text = _WHOLE_TOKEN.sub(REDACTED, text)
    if "Bearer " in text or "Basic " in text:
        text = _AUTHORIZATION_IN_TEXT.sub(rf"\1 {REDACTED}", text)
    text = _WHOLE_SIGNATURE.sub(lambda match: f"{match[0].partition('=')[0]}={REDACTED}", text)
    text = _URL_PASSWORD.sub(_redact_url_password, text)
    parts, end = [], 0
    for start, value in _find_named_secrets(text):
        if start >= end:
            parts += [text[end:start], REDACTED]
            end = start + len(value)
    return "".join([*parts, text[end:]])


def redact_arguments(words: Sequence[str]) -> list[str]:
    """Return the words of a command with `REDACTED` in place of each credential."""
    return [redact_text(word, _name_argument(option, word)) for option, word in zip(["", *words], words, strict=False)]


def list_secret_arguments(words: Sequence[str]) -> list[str]:
    """Return the values that a command passes under the name of a credential, like `list_secret_values`."""
    pairs = zip(["", *words], words, strict=False)
    secrets = {word for option, word in pairs if _is_named_secret(_name_argument(option, word), word)}
    for word in words:
        secrets.update(_URL_PASSWORD.findall(word), (value for _, value in _find_named_secrets(word)))
    return _select_secrets(secrets)


def list_secret_values(environment: Mapping[str, str]) -> list[str]:
    """Return the values of the variables that hold a credential, longest first. They count under any other name too."""
    secrets = set()
    for name, value in environment.items():
        if len(value) > _MAX_VARIABLE_LENGTH:
            continue
        secrets.update(_URL_PASSWORD.findall(value))
        is_secret = _is_named_secret(name, value) or (_SECRET_VARIABLE.search(name.lower()) and _is_random(value, 8))
        if is_secret:
            secrets.add(value)
    return _select_secrets(secrets)


def is_common_value(secret: str) -> bool:
    """Return whether a secret is a short word or a number, which an unrelated setting may have as its value too."""
    return secret.isdigit() or _WORD.fullmatch(secret) is not None


def _select_secrets(values: Collection[str]) -> list[str]:
    # PWD is a directory, and other names stand for the file of a key or refer to a variable.
    secrets = (value for value in values if len(value) >= _MIN_VARIABLE_LENGTH and value[0] not in "/$")
    return sorted(secrets, key=lambda secret: (-len(secret), secret))


def _name_argument(previous: str, word: str) -> str:
    is_value = re.fullmatch(r"--?[\w.-]+", previous) and not word.startswith(("-", "$"))
    return previous.lstrip("-") if is_value else ""


def _find_named_secrets(text: str) -> Iterator[tuple[int, str]]:
    """Yield the position and the text of each value that follows the name of a credential."""
    lowered = text.encode("ascii", "replace").decode().lower()  # This keeps the position of each character.
    starts = set()
    for hint in _NAME_HINTS:
        position = -1
        while (position := lowered.find(hint, position + 1)) >= 0:
            before = lowered[max(position - 64, 0) : position]
            starts.add(position - len(before) + len(before.rstrip(_NAME_CHARACTERS)))
    for match in filter(None, (_NAMED_VALUE.match(text, start) for start in sorted(starts))):
        value = match[2][1:-1] if match[2][0] in "\"'" else match[2]
        if not value.startswith("$") and _is_named_secret(match[1].lstrip("-"), value):
            yield match.start(2) + (value != match[2]), value


def _is_named_secret(name: str, value: str) -> bool:
    is_certain, is_possible = _classify_name(name[-100:])
    return is_certain or (is_possible and _is_random(value))


@lru_cache(maxsize=4096)  # Every line of a log has the same names.
def _classify_name(name: str) -> tuple[bool, bool]:
    words = _normalize_name(name)
    return bool(_SECRET_NAME.search(words) or _SHORT_SECRET_NAME.search(words)), _is_bare_token(name)


def _redact_url_password(match: re.Match[str]) -> str:
    return match[0] if match[1].startswith("${") else f"{match[0].removesuffix(match[1] + '@')}{REDACTED}@"


def find_credential(value: str, name: str = "") -> str | None:
    """Return the kind of credential that a string in a program's memory holds, or None.

    Args:
        value: The string.
        name: The variable, attribute or dictionary key that holds it, or a path that ends in one, such as
            `client.headers['Authorization']`.
    """
    if kind := find_token(value):
        return kind
    if _AUTHORIZATION.fullmatch(value):
        return "an authorization header"
    if _SIGNED_URL.search(value):
        return "a signed URL"
    if has_url_password(value):
        return "a URL with a password"
    words = _normalize_name(name)
    # A bare `token` is often a piece of text, or a position in a listing.
    if (value and _SECRET_NAME.search(words)) or (_is_bare_token(name) and _is_random(value)):
        return "a password or a key"
    return None


def find_credential_in_file(text: str) -> str | None:
    """Return the kind of credential that the text of a file holds, or None.

    This asks for more evidence than `find_credential`, because documentation and data mention passwords too.
    """
    # Most prose has no long word, and splitting it is ten times as fast as the two searches.
    if max(map(len, text.split()), default=0) >= _MIN_SECRET_LENGTH:
        if kind := find_token(text):
            return kind
        for name, value in _SETTING.findall(text):
            if (_SECRET_NAME.search(_normalize_name(name)) or _is_bare_token(name)) and _is_random(value):
                return "a password or a key"
    if any(_is_random(password, min_length=8) for password in _URL_PASSWORD.findall(text)):
        return "a URL with a password"
    return None


def find_token(text: str) -> str | None:
    """Return the kind of the first token in a text that has the form of a known issuer, or None."""
    match = _TOKEN.search(text)
    if match is None or match.lastindex is None:
        return None
    return list(_TOKENS)[match.lastindex - 1]


def has_url_password(text: str) -> bool:
    """Return whether a text has a URL with a password, other than a reference to a variable such as `${TOKEN}`."""
    return any(not password.startswith("${") for password in _URL_PASSWORD.findall(text))


def _normalize_name(name: str) -> str:
    """Return the end of a name in snake case, so that `X-Api-Key` and `apiKey` both end in `api_key`."""
    separated = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name[-100:])
    return re.sub(r"[^a-z0-9]+", "_", separated.lower()).strip("_")


def _is_bare_token(name: str) -> bool:
    return re.search(r"(?<![A-Za-z0-9_-])_*token\W*$", name[-100:], re.IGNORECASE) is not None


def _is_random(value: str, min_length: int = 16) -> bool:
    """Return whether a value looks generated, unlike a word, a path or a placeholder."""
    if len(value) < min_length or _PLACEHOLDER.search(value) or re.search(r"\s|^[.~]?/|\.[a-z]{2,5}$", value):
        return False
    return re.search(r"\d", value) is not None and re.search(r"[A-Za-z]", value) is not None
