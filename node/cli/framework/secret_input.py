"""Obtains passwords and tokens without putting them on the command line."""

from __future__ import annotations

import sys

import click

from quorumq.secret_files import FILE_BYTES_MAX, decode_text, read_secret


def ask_secret(what: str, *, confirm: bool = False) -> str:
    """Prompts on a terminal, and otherwise reads standard input. Raises click.UsageError."""
    if sys.stdin.isatty():
        prompt = what[0].upper() + what[1:]
        return str(click.prompt(prompt, hide_input=True, confirmation_prompt=confirm, err=True))
    try:
        text = decode_text("standard input", sys.stdin.buffer.read(FILE_BYTES_MAX + 1))
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    return _one_line(text.rstrip("\r\n"), f"standard input must hold the {what} on one line")


def new_password(file: str | None) -> str:
    """Reads the password from `file`, or as `ask_secret` does if that is None or "-"."""
    if file is None or file == "-":
        return ask_secret("new password", confirm=True)
    try:
        password = read_secret("--new-password-file", file)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    return _one_line(password, f"{file} must hold the new password on one line")


def _one_line(secret: str, complaint: str) -> str:
    if not secret or "\n" in secret:
        raise click.UsageError(complaint)
    return secret
