"""Applies the definitions that a standalone node is given, without undoing an operator's changes.

Suppose that the file lists the user `ada`, an operator disables her, and a queue is then added to
the file. Applying the whole file would enable her again. The node therefore keeps the fingerprints
of what it has applied, and a start handles only the settings that have changed since.

A user that leaves the file is disabled. The fingerprints record that, so that its return enables it
again, but does not enable a user that an operator had disabled.

The first start fails if anything cannot be applied. Later starts leave that out and warn, because
the remedy usually needs a running node.
"""

from __future__ import annotations

import asyncio
import logging
import shlex
from pathlib import Path

from node.base.startup import UnreadableDefinitions
from node.definitions.rabbitmq.definitions import FILE_BYTES_MAX
from node.definitions.source import DefinitionsSource
from node.definitions.standalone.fingerprints import Fingerprints
from node.definitions.standalone.update import StandaloneNode, Update
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from node.store.storage import standalone
from quorumq import Client

logger = logging.getLogger(__name__)


class StartDefinitions:
    """The definitions of one start, from a file or else from the `text` of a variable.

    At the first start, the constructor raises InvalidDefinitions or StartupError, and `apply`
    raises DefinitionsRefused, QuorumqError or StartupError.
    """

    def __init__(self, name: str, text: bytes | None, *, is_first_start: bool) -> None:
        self.name = name
        self._diff_command = f"printenv {name} | quorumq definitions diff -"
        if text is None:
            path = shlex.quote(str(Path(name).absolute()))
            self._diff_command = f"quorumq definitions diff {path}"
        self._source: DefinitionsSource | None = None
        try:
            self._data = _read(Path(name)) if text is None else text
            self._source = _parsed(self._data, name, is_variable=text is not None)
        except (InvalidDefinitions, UnreadableDefinitions) as error:
            *others, last = str(error).splitlines()
            for line in others:
                logger.log(logging.ERROR if is_first_start else logging.WARNING, "%s", line)
            if is_first_start:
                raise type(error)(last) from None
            logger.warning("no definitions are applied: %s", last)

    async def apply(
        self, node: StandaloneNode, client: Client, *, is_first_start: bool, default_user: str = ""
    ) -> None:
        """`default_user` is also named by a variable, and stays enabled if it leaves the file."""
        if self._source is None:
            warning = f"{self.name} is invalid and was not applied; the node's log says why"
            node.warnings.register(lambda: [warning])
            return
        stored = _stored_fingerprints(node)
        applied = stored or Fingerprints()
        wanted = await asyncio.to_thread(applied.of_file, self._data, self._source.content)
        update = Update(self.name, self._diff_command, self._source, node, client, applied, wanted)
        if is_first_start:
            await update.apply_all(default_user)
        elif stored is None:
            await update.adopt()
        elif wanted.file == applied.file and not applied.inherited:
            update.skip()
        else:
            await update.apply_changes(default_user)


def _stored_fingerprints(node: StandaloneNode) -> Fingerprints | None:
    """Returns None if an earlier release has written the volume, or the record is damaged."""
    try:
        text = standalone.read_fingerprints(node.folder)
        return Fingerprints.parse(text) if text else Fingerprints()
    except OSError, ValueError, TypeError:
        return None


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise UnreadableDefinitions(f"cannot read {path}: {error.strerror}") from None


def _parsed(data: bytes, name: str, *, is_variable: bool) -> DefinitionsSource:
    try:
        return DefinitionsSource.parse(data, name)
    except InvalidDefinitions as error:
        if is_variable and b":" not in data:
            advice = "the variable holds the text, and --definitions takes a path"
            raise InvalidDefinitions(f"{error}; {advice}") from None
        raise
