"""Obtains passwords and tokens without putting them on the command line."""

from __future__ import annotations

import sys

import click

from quorumq.secret_files import FILE_BYTES_MAX, decode_text, read_secret, secret_in


def ask_secret(what: str, *, confirm: bool = False) -> str:
    """Prompts on a terminal, and otherwise reads standard input. Raises click.UsageError."""
    if sys.stdin.isatty():
        prompt = what[0].upper() + what[1:]
        return str(click.prompt(prompt, hide_input=True, confirmation_prompt=confirm, err=True))
    source = f"the {what} on standard input"
    try:
        text = decode_text(source, sys.stdin.buffer.read(FILE_BYTES_MAX + 1))
        return secret_in(source, text)
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def new_password(file: str | None) -> str:
    """Reads the password from `file`, or as `ask_secret` does if that is None or "-"."""
    if file is None or file == "-":
        return ask_secret("new password", confirm=True)
    try:
        return read_secret("--new-password-file", file)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
