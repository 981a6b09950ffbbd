"""Reads and writes the file of named contexts, each a set of servers with its credentials."""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from node.base.durable_files import write_durably
from node.cli.framework import failures
from quorumq.secret_files import read_text
from quorumq.security_options import VARIABLES, ConnectOptions
from quorumq.servers import bootstrap_endpoints

CONTEXT_VARIABLE = "QUORUMQ_CONTEXT"
FILE_VARIABLE = "QUORUMQ_CONTEXT_FILE"


@dataclass(frozen=True, slots=True)
class NamedContext:
    """Describes how to reach one cluster."""

    servers: tuple[str, ...]
    options: ConnectOptions


@dataclass(slots=True)
class Contexts:
    """Holds the contents of the file."""

    current: str | None = None
    by_name: dict[str, NamedContext] = field(default_factory=dict)

    def named(self, name: str) -> NamedContext:
        """Raises CommandFailed if there is no such context."""
        if name not in self.by_name:
            known = ", ".join(sorted(self.by_name)) or "none"
            message = f"there is no context {name!r} in {location()} (known contexts: {known})"
            raise failures.CommandFailed("CONTEXT_NOT_FOUND", message)
        return self.by_name[name]

    def selected(self, flag: str | None) -> str | None:
        """Returns the name given by --context, else by the environment, else by the file."""
        return flag or os.environ.get(CONTEXT_VARIABLE) or self.current


def location() -> Path:
    if path := os.environ.get(FILE_VARIABLE):
        return Path(path)
    base = os.environ.get("XDG_CONFIG_HOME", "")
    # The XDG specification declares relative paths invalid.
    directory = base if os.path.isabs(base) else os.path.expanduser("~/.config")
    return Path(directory, "quorumq", "contexts.json")


def load() -> Contexts:
    """Returns no contexts if the file does not exist. Raises CommandFailed if it is invalid."""
    path = location()
    if not os.path.exists(path):
        return Contexts()
    try:
        return _parse(json.loads(read_text("the file", path).strip() or "{}"), path.parent)
    except (ValueError, RecursionError) as error:
        message = f"{path}: {error}. Correct or delete the file"
        raise failures.CommandFailed("BAD_CONTEXT_FILE", message) from None


@contextmanager
def editing() -> Iterator[Contexts]:
    """Yields the contexts and then saves them. Concurrent edits wait for each other."""
    path = Path(os.path.realpath(location()))  # A symbolic link stays in place.
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory = os.open(path.parent, os.O_RDONLY)
    except OSError as error:
        raise _not_written(path, error) from None
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        contexts = load()
        yield contexts
        entries = {
            name: {"servers": list(context.servers), **context.options.given()}
            for name, context in sorted(contexts.by_name.items())
        }
        document = {"current": contexts.current, "contexts": entries}
        write_private(path, json.dumps(document, indent=2) + "\n")
    finally:
        os.close(directory)


def write_private(path: Path, text: str) -> None:
    """Replaces a file atomically with one of mode 0600. Raises CommandFailed."""
    if os.path.exists(path) and not os.path.isfile(path):
        raise _not_written(path, OSError(0, "it is not a regular file"))
    try:
        write_durably(path, text.encode())
    except OSError as error:
        raise _not_written(path, error) from None


def _not_written(path: Path, error: OSError) -> failures.CommandFailed:
    message = f"cannot write {path}: {error.strerror}"
    return failures.CommandFailed("OUTPUT_FAILED", message)


def _parse(document: object, directory: Path) -> Contexts:
    if not isinstance(document, dict) or document.keys() - {"current", "contexts"}:
        raise ValueError("expected an object with the fields `current` and `contexts`")
    current = document.get("current")
    entries = document.get("contexts", {})
    if not isinstance(current, str | None) or not isinstance(entries, dict):
        raise ValueError("`current` must be a name and `contexts` an object")
    contexts = Contexts(current)
    for name, entry in entries.items():
        try:
            contexts.by_name[name] = _parse_context(entry, directory)
        except (ValueError, TypeError) as error:
            raise ValueError(f"context {name!r}: {error}") from None
    return contexts


def _parse_context(entry: Any, directory: Path) -> NamedContext:
    if not isinstance(entry, dict) or not entry.get("servers"):
        raise ValueError("expected an object with the field `servers`")
    servers = bootstrap_endpoints(entry.pop("servers"))
    for name, value in entry.items():
        if name not in VARIABLES:
            raise ValueError(f"unknown field {name!r}")
        if name.endswith("_file") and value and isinstance(value, str):
            entry[name] = str(directory.absolute() / os.path.expanduser(value))
    return NamedContext(tuple(servers), ConnectOptions(**entry))
