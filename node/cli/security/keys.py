"""`quorumq key` creates and lists the keys that encrypt data directories and backups."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TextIO

import click

from node.base.encryption.key_file import create_key_file, rotate_key_file
from node.base.encryption.key_source import KeySource
from node.base.encryption.keys import Key, Keyring
from node.base.encryption.lines import open_line
from node.base.startup import WrongKey
from node.cli.framework import failures
from node.cli.framework.failures import warn
from node.cli.framework.groups import CommandGroup

_FILE = click.Path(dir_okay=False, path_type=Path)


@click.group("key", cls=CommandGroup)
def command() -> None:
    """Create and list encryption keys. These commands only use local files."""


@command.command("generate")
@click.argument("file", type=_FILE, required=False)
def generate(file: Path | None) -> None:
    """Write a new key to FILE, which must not exist. Without FILE, print it."""
    if file is None:
        click.echo(Key.generate().text)
        return
    key = _written(create_key_file, file)
    click.echo(f"Wrote key {key.id} to {file}. Keep a copy: without it, the data is lost.")


@command.command("rotate")
@click.argument("file", type=_FILE)
def rotate(file: Path) -> None:
    """Add a new key at the top of FILE, where it is the current one. The others remain."""
    former = read_keys(KeySource(file)).current
    key = _written(rotate_key_file, file)
    click.echo(f"Added key {key.id} to {file}. Keep key {former.id} until nothing uses it.")


@command.command("list")
@click.argument("file", type=_FILE)
def list_keys(file: Path) -> None:
    """Show the ids of the keys in FILE, with the current one first."""
    for key in read_keys(KeySource(file)).keys:
        click.echo(key.id)


@command.command("decrypt-audit")
@click.argument("audit_file", type=click.File(encoding="utf-8", errors="replace"))
@click.option("--encryption-key-file", "file", type=_FILE, help="File with the node's keys.")
@click.option("--encryption-key-command", "shell", metavar="COMMAND", help="Prints these keys.")
def decrypt_audit(audit_file: TextIO, file: Path | None, shell: str | None) -> None:
    """Print the audit file of an encrypted node. With -, read standard input.

    Lines that cannot be decrypted are reported and skipped, and the command then fails.
    """
    source = KeySource.of(file, shell)
    if source is None or (file and shell):
        raise click.UsageError("give either a key file or a key command")
    keyring = read_keys(source)
    skipped = 0
    for number, line in enumerate(audit_file, start=1):
        try:
            click.echo(open_line(line, keyring) or line.rstrip("\n"))
        except (WrongKey, ValueError) as error:
            failures.warn(f"line {number}: {error}")
            skipped += 1
    if skipped:
        raise failures.CommandFailed("INPUT_FAILED", f"{skipped:,} lines cannot be decrypted")


def _written(write: Callable[[Path], Key], file: Path) -> Key:
    try:
        return write(file)
    except OSError as error:
        raise failures.CommandFailed("CONFIG", f"cannot write {file}: {error.strerror}") from None


def read_keys(source: KeySource) -> Keyring:
    keyring = source.read()
    if exposure := source.exposure():
        warn(exposure)
    return keyring
