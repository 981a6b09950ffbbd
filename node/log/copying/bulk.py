"""Speeds up restores and mirrors of many small shared topics.

The commands of many instances are packed into one log entry, and the instances stay *parked*, that
is, only on disk.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from node.log.copying.importer import CommandWriter
from node.partition import commands as c
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.read_only import id_in
from node.store.metadata.topics.model import Topic, namespace_of
from node.store.replica import codec
from node.store.replica.instance_images import image_of
from node.store.replica.local import LocalReplica
from node.store.replica.progress import read_progress
from node.store.replica.shared_entries import InstanceCommand
from node.store.replica.shared_store import SharedStore
from node.v1.backup_pb2 import BackupInstance
from node.v1.shared_pb2 import InstanceImage

# An entry is sent when it reaches either limit. A single instance must stay within both.
_ENTRY_COMMANDS = 128
_ENTRY_BYTES = 256 << 10
_OPENING_COMMANDS = c.SetMachineVersion, c.OpenQueue, c.MarkIdle, c.Configure


class BulkWriter:
    """Collects commands for hidden or mirrored topics, until `send` passes them to the writer.

    Use either `add_import`, which fills a new instance, or `add_repeated`, which replays a command
    of a mirror's source; an entry cannot mix them. Both return False if the caller must propose the
    commands itself, and raise the errors of the writer.
    """

    def __init__(self, router: PartitionRouter, writer: CommandWriter, host: LocalReplica) -> None:
        assert isinstance(host.store, SharedStore)
        self._catalog = router.catalog
        self._instances = router.instances
        self._writer = writer
        self._host = host
        self._store = host.store
        self._commands: list[InstanceCommand] = []
        self._images: list[InstanceImage] = []  # the resulting state of each collected import
        self._imported: set[int] = set()  # topic numbers
        self._shared_batch = b""  # of all collected commands; `_bytes` does not include it
        self._bytes = 0

    def may_import(self, number: int, content: BackupInstance) -> bool:
        """Returns whether the instance is empty, and its content small. Raises CorruptRow."""
        if len(content.batches.batches) > _ENTRY_COMMANDS or content.ByteSize() > _ENTRY_BYTES:
            return False
        return number not in self._imported and self._store.leadership.is_new(number)

    async def add_import(self, topic: Topic, commands: Sequence[c.Command]) -> bool:
        """Adds all commands of an instance that `may_import` has accepted."""
        addressed = [
            InstanceCommand(topic.number, command, codec.without_batch(codec.encode(command)))
            for command in commands
        ]
        if (built := image_of(topic.number, commands)) is None:
            return False
        image, machine = built
        subscriptions = self._catalog.consuming_subscriptions(topic.number)
        backlogs = (
            read_progress(machine, id_in(machine, row)).backlog_records for row in subscriptions
        )
        image.size.backlog_records = max(backlogs, default=0)
        image.size.namespace = namespace_of(topic.name)
        self._images.append(image)
        self._imported.add(topic.number)
        await self._add(addressed)
        return True

    async def add_repeated(
        self, topic: Topic, data: bytes, source_index: int, shared_batch: bytes = b""
    ) -> bool:
        """Adds an encoded command of a mirror's source, if it opens or appends to a parked copy.
        `data` continues with `shared_batch`, whose consecutive commands get their own entry."""
        if len(data) > _ENTRY_BYTES:
            return False
        if shared_batch != self._shared_batch:
            await self.send()
            self._shared_batch = shared_batch
        if not self._store.leadership.is_parked(topic.number):
            return False
        data = codec.mirrored(data, source_index)
        command = codec.decode(data)
        is_plain_append = isinstance(command, c.Append) and command.transaction is None
        if not (is_plain_append or isinstance(command, _OPENING_COMMANDS)):
            return False
        if shared_batch and isinstance(command, c.Append):
            command.batch = shared_batch
        addressed = InstanceCommand(
            topic.number,
            command,
            codec.without_batch(data),
            stays_parked=True,
            namespace=namespace_of(topic.name),
            has_subscriptions=bool(self._catalog.consuming_subscriptions(topic.number)),
        )
        await self._add([addressed])
        return True

    async def send(self) -> None:
        if not self._commands:
            return
        propose = partial(self._instances.propose, self._host, self._commands, self._images)
        size = self._bytes + len(self._shared_batch)
        self._commands = []
        self._images = []
        self._bytes = 0
        await self._writer.submit(self._host, propose, size)

    async def _add(self, commands: list[InstanceCommand]) -> None:
        self._commands += commands
        self._bytes += sum(command.size - len(self._shared_batch) for command in commands)
        if len(self._commands) >= _ENTRY_COMMANDS or self._bytes >= _ENTRY_BYTES:
            await self.send()
