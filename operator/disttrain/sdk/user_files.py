"""Reads the files that users write: job files, search files, ignore files and requirements.

Each format is decoded by one call of a library, which knows the encodings that the format allows. A file that cannot
be decoded is refused by name, because a guess could misread it silently. `documents` parses YAML and JSON.
"""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

from disttrain.sdk.errors import BadInput
from disttrain_contract.sizes import format_size

MAX_BYTES = 8 * 2**20
"""Kubernetes stores objects of up to 1.5 MiB, and a file may have several."""
MAX_REQUIREMENT_CHARACTERS = 100_000
MAX_BLANKS = 200
"""The limits on a requirement, with its hashes. pip's pattern for comments takes quadratic time on a run of blanks."""
ENCODING_HINT = "save it as UTF-8"
STANDARD_INPUT = "-"


def read_bytes(path: str | Path) -> bytes:
    """Return the content of a file, or of standard input for the string `-`.

    Raises:
        BadInput: The file cannot be read, or is larger than `MAX_BYTES`.
    """
    try:
        if path == STANDARD_INPUT:
            data = sys.stdin.buffer.read(MAX_BYTES + 1)
        else:
            with Path(path).open("rb") as file:
                data = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise BadInput(f"cannot read {shorten(str(path), 300)}: {error.strerror or error}") from error
    except ValueError as error:
        raise BadInput(f"{shorten(repr(str(path)))} is not a valid file name") from error
    if len(data) > MAX_BYTES:
        raise BadInput(
            f"{path} is larger than the limit of {format_size(MAX_BYTES)}",
            hint="check that it is the right file, and put data on a volume or in the upload",
        )
    return data


def read_lines(path: Path) -> list[str]:
    """Return the lines of a Unicode text file, without their endings. Raises BadInput for any other file."""
    data = read_bytes(path)
    try:
        text = data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        raise describe_encoding_error(path, error.object, error.start) from error
    _refuse_null(path, text)
    if data.endswith(b"\n") and not text.endswith("\n"):  # A line that bash has appended to UTF-16 would be misread.
        raise BadInput(f"{path} is not text in UTF-8: it mixes two encodings", hint=ENCODING_HINT)
    return re.split(r"\r\n?|\n", text)


def read_requirements(path: Path) -> list[str]:
    """Return the lines of a requirements file as pip reads them: joined, and without comments and empty lines.

    Raises:
        BadInput: The file cannot be read or decoded, or has a line that is too long.
    """
    from pip_requirements_parser import TextLine, auto_decode, join_lines, preprocess

    data = read_bytes(path)
    try:
        text = auto_decode(data)
    except UnicodeDecodeError as error:
        raise describe_encoding_error(path, error.object, error.start) from error
    except (LookupError, ValueError) as error:
        raise BadInput(f"{path} declares an encoding that cannot be used", hint=ENCODING_HINT) from error
    _refuse_null(path, text)
    for number, line in join_lines(enumerate(text.splitlines(), 1)):
        if len(line) > MAX_REQUIREMENT_CHARACTERS or re.search(rf"\s{{{MAX_BLANKS + 1}}}", line):
            raise BadInput(
                f"line {number} of {path} has more than {MAX_REQUIREMENT_CHARACTERS:,} characters, or more than "
                f"{MAX_BLANKS} blanks in a row",
                hint="shorten it",
            )
    return [line.line for line in preprocess(text) if isinstance(line, TextLine)]


def describe_encoding_error(path: str | Path, data: bytes, offset: int) -> BadInput:
    """Return the error for a file whose byte at `offset` is not text."""
    line = data.count(b"\n", 0, offset) + 1
    return BadInput(f"{path} is not text in UTF-8: line {line} has an invalid character", hint=ENCODING_HINT)


def shorten(text: str, limit: int = 80) -> str:
    """Return the start of a user's value, so that a message does not repeat a huge one."""
    if len(text) <= limit:
        return text
    return f"{text[:limit]}... ({len(text):,} characters)"


def _refuse_null(path: Path, text: str) -> None:
    # What Windows PowerShell appends with >> is valid UTF-8, but has a null character after each letter.
    if "\0" in text:
        data = text.encode(errors="replace")
        raise describe_encoding_error(path, data, data.index(b"\0"))
