"""Replaces standard output, so that a failed write differs from any other OSError.

click and rich catch BrokenPipeError and exit silently with code 1. They do not catch the exceptions
that are raised here.
"""

from __future__ import annotations

import codecs
import io
import json
import os
import sys
from typing import Any

from node.cli.framework import failures


class OutputClosed(Exception):
    """The reader of our output has gone (`quorumq read | head`): nothing is wrong."""


def prepare() -> None:
    """Sets up the three streams. Call it before the process opens any other file."""
    # A closed stream's number would go to the next file or socket, and that would get our output.
    if sys.stdin is None:
        sys.stdin = open(os.devnull)  # noqa: SIM115
    if sys.stdout is None:
        os.open(os.devnull, os.O_RDONLY)  # so that writing fails, as it must
    if sys.stderr is None:
        sys.stderr = open(os.devnull, "w")  # noqa: SIM115
    codecs.register_error("quorumq-escape", _escaped)
    sys.stdout = io.TextIOWrapper(
        io.BufferedWriter(_Output(1, "w", closefd=False)),
        encoding=sys.stdout.encoding if sys.stdout else "utf-8",
        errors="quorumq-escape",
        line_buffering=os.isatty(1),
    )


def _escaped(error: UnicodeError) -> tuple[str | bytes, int]:
    """Writes a character that the locale lacks as JSON would, which keeps JSON output valid."""
    assert isinstance(error, UnicodeEncodeError)
    character = error.object[error.start]
    if "\udc80" <= character <= "\udcff":  # It stands for an undecodable byte of a path.
        return character.encode(errors="surrogateescape"), error.start + 1
    return json.dumps(character)[1:-1], error.start + 1


class _Output(io.FileIO):
    """Raises OutputClosed or CommandFailed once. It then discards its input, because the buffers
    are flushed again at exit."""

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            os.dup2(os.open(os.devnull, os.O_WRONLY), self.fileno())
            if isinstance(error, BrokenPipeError):
                raise OutputClosed from None
            text = f"standard output cannot be written, and is not complete: {error.strerror}"
            raise failures.CommandFailed("OUTPUT_FAILED", text) from None
