"""Repairs the links between a shared group's log entries and the batches that are stored in them.

Each link is recorded twice (replica/retained_entries.py). The topic has a *reference* to the entry,
and the entry is *retained* by a page that lists its *referrers*. Either can restore the other.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from node.store.replica.instance import head_name
from node.store.replica.retained_entries import (
    RETAINED,
    Reference,
    Referrer,
    RetainedEntry,
    retained_name,
)
from node.store.salvage.pages import StoredPages
from node.store.salvage.replica import StoredReplica
from node.store.storage import keys


def references_of(
    pages: StoredPages, numbers: Iterable[int]
) -> Iterator[tuple[Referrer, Reference]]:
    """Yields the surviving references of the topics with these numbers."""
    for number in numbers:
        for offset, page in pages.starting_with(head_name(number) + keys.REFERENCE):
            reference = Reference.decode(page)
            yield Referrer(number, int.from_bytes(offset), reference.command_index), reference


def mend_references(pages: StoredPages, stored: StoredReplica, numbers: Iterable[int]) -> None:
    """Restores lost references, and then retains exactly the referenced entries that have
    survived."""
    for name, page in pages.starting_with(RETAINED):
        retained = RetainedEntry.decode(name, page)
        for referrer in retained.referrers:
            if _lacks_command(pages, referrer):
                pages.put(referrer.page_name, retained.reference_of(referrer).encode())
        if stored.entry(retained.entry_index) is None:
            pages.put(RETAINED + name, None)
    for referrer, reference in references_of(pages, numbers):
        _ensure_retained(pages, stored, referrer, reference)


def _lacks_command(pages: StoredPages, referrer: Referrer) -> bool:
    """Returns whether a batch has its index row, but neither a reference nor a copy of its
    append."""

    def has(kind: bytes) -> bool:
        name = head_name(referrer.number) + kind + referrer.base_offset.to_bytes(8)
        return pages.first_name(name, name + b"\0") is not None

    return not has(keys.REFERENCE) and has(keys.RECORD) and not has(keys.ENTRY)


def _ensure_retained(
    pages: StoredPages, stored: StoredReplica, referrer: Referrer, reference: Reference
) -> None:
    name = retained_name(reference.entry_index)
    page = pages.page(name)
    referrers = RetainedEntry.decode(name, page).referrers if page else ()
    if referrer in referrers:
        return
    entry = stored.entry(reference.entry_index)
    if entry is not None and entry.term == reference.term:
        retained = RetainedEntry(entry.index, entry.term, entry.size, [*referrers, referrer])
        pages.put(name, retained.encode())
