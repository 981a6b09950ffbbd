"""What the tests of the Raft log over both engines share."""

from __future__ import annotations

from cluster.raft.configuration import Configuration
from cluster.raft.messages import Entry, EntryKind
from node.store.storage import keys
from node.store.storage.raft_log import RaftLog
from tests.conformance.storage_backends import Backend

GROUP = 7
BIG = 1 << 30
TINY = 1  # a budget that keeps nothing but what is not written


def opened(backend: Backend) -> RaftLog:
    return RaftLog(backend.engine, GROUP)


def append(backend: Backend, log: RaftLog, entries: list[Entry]) -> None:
    batch = backend.engine.new_batch()
    log.append(batch, entries)
    backend.engine.write(batch)


def compact(backend: Backend, log: RaftLog, index: int) -> None:
    batch = backend.engine.new_batch()
    log.compact(batch, index)
    backend.engine.write(batch)


def configuration_entry(index: int, term: int, configuration: Configuration) -> Entry:
    return Entry.create(
        index=index, term=term, kind=EntryKind.CONFIGURATION, data=configuration.encode()
    )


def contents(log: RaftLog) -> tuple[object, ...]:
    """What must be the same after the log was opened again."""
    first, last = log.first_index, log.last_index
    return (
        first,
        last,
        [log.term(index) for index in range(first - 1, last + 1)],
        log.entries(first, last, BIG) if first <= last else [],
        list(log.configurations),
        log.hard_state,
        log.staged_index,
        [log.entry(index) for index in range(1, first)],
    )


def entry_key(index: int, generation: int = 0) -> bytes:
    return keys.index_key(keys.entry_prefix(GROUP, generation), index)
