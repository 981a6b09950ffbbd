"""Standard output, of which a failed write is told apart from all other errors of the system.

click and rich have rules of their own for a BrokenPipeError, and end with code 1 without a word.
What is raised here is none, and goes past them.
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
    """Of this process, before it opens anything else."""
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
    """Raises OutputClosed, CommandFailed; once, then it takes everything and drops it: what is in
    buffers is written again on the way out."""

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            os.dup2(os.open(os.devnull, os.O_WRONLY), self.fileno())
            if isinstance(error, BrokenPipeError):
                raise OutputClosed from None
            raise failures.CommandFailed(
                "OUTPUT_FAILED",
                f"standard output cannot be written, and is not complete: {error.strerror}",
            ) from None
