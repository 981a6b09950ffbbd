"""Reads the small text files that hold tokens, passwords, keys and certificates."""

from __future__ import annotations

import contextlib
import os

from quorumq.security_options import FilePath

FILE_BYTES_MAX = 4 * 1024 * 1024  # A system's CA bundle has about 200 KB.


def read_text(name: str, path: FilePath) -> str:
    """Returns the contents of the file that the option `name` gives. Raises ValueError."""
    try:
        with open(path, "rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"cannot read {name} {os.fspath(path)}: {error.strerror}") from None
    return decode_text(f"{name} {os.fspath(path)}", data)


def decode_text(source: str, data: bytes) -> str:
    """Decodes UTF-8, and drops a byte order mark. Raises ValueError."""
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"{source} is larger than {FILE_BYTES_MAX} bytes")
    if b"\0" not in data:  # UTF-16 without a mark can be valid UTF-8, but has NULs.
        # That error holds the contents, so it must not become the context of ours.
        with contextlib.suppress(UnicodeError):
            return data.decode("utf-8-sig")
    raise ValueError(f"{source} is not UTF-8 text; save it as UTF-8")


def read_secret(name: str, path: FilePath) -> str:
    """Returns the token or password in the file that the option `name` gives. Raises ValueError."""
    return secret_in(f"{name} {os.fspath(path)}", read_text(name, path))


def secret_in(source: str, text: str) -> str:
    """Returns the one line of a secret file without the white space around it, which editors and
    shells add unseen. The libraries in other languages have the same rule. Raises ValueError."""
    secret = text.strip()
    if not secret:
        raise ValueError(f"{source} is empty")
    if "\n" in secret or "\r" in secret:
        raise ValueError(f"{source} must have only one line")
    return secret
