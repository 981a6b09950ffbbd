"""Holds the accounts of a partition's stream subscriptions, and what all its accounts share.

An *account* counts what became of a subscription's records: acknowledged, or removed for a cause.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping

from node.partition.accounts.account import (
    NO_REMOVALS,
    Account,
    RemovalHistory,
    read_account,
    read_history,
    with_total,
)
from node.partition.buckets import SUBSCRIPTION_BUCKETS, BucketTable, subscription_bucket
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

POOL_ID = ""

_PREFIX = b"accounts/"
_LOG = b"accounts/log"
_UNUSED_OFFSETS = struct.Struct("<Q")
_ID_BYTES = struct.Struct("<H")
_UNCHANGED = 0, NO_REMOVALS  # the initial `unused_offsets` and `deletions`, which need no segment


class AccountTable(BucketTable[str, Account]):
    """Maps the ids of stream subscriptions to their accounts. A queue holds its own.

    `unused_offsets` counts the offsets whose records were aborted or never stored. `deletions` has
    the records that anything but retention and compaction has deleted from the partition.

    Streams whose positions are not past the first record all lose the same records. So that a trim
    need not visit thousands of abandoned groups, the account POOL_ID counts for them. Each of these
    has in `pooled_at` the counts of the pool at the time when it joined.
    """

    def __init__(self) -> None:
        super().__init__(_PREFIX, SUBSCRIPTION_BUCKETS, encode=_encode, decode=_decode)
        self.unused_offsets = 0
        self.deletions = NO_REMOVALS
        # The two values above as of the last checkpoint.
        self._stored: tuple[int, RemovalHistory] | None = _UNCHANGED  # None forces a write.

    def get(self, subscription_id: str) -> Account | None:
        """Returns an account that the caller must not modify, with its share of the pool."""
        account = self._rows(subscription_bucket(subscription_id)).get(subscription_id)
        if account is None or account.pooled_at is None:
            return account
        return self._with_pool(account, account.pooled_at)

    def _with_pool(self, pooled: Account, pool_at_joining: Account) -> Account:
        """Returns a copy of an account, plus what the pool has counted since the account joined."""
        account = pooled.copy()
        pool = self._rows(subscription_bucket(POOL_ID))[POOL_ID]
        account.filtered += pool.filtered - pool_at_joining.filtered
        for key, (records, at_ms) in (pool.totals or {}).items():
            earlier, _ = (pool_at_joining.totals or {}).get(key, (0, 0))
            if records > earlier:
                account.totals = with_total(account.totals, *key, records - earlier, at_ms)
        complete_from = max(account.history.complete_from, pool.history.complete_from)
        account.history = account.history._replace(complete_from=complete_from)
        return account

    def pool(self, accounts: Iterable[Account]) -> None:
        """Adds accounts that `edit` has returned to the pool."""
        if (pool := self.get(POOL_ID)) is None:
            pool = Account(since_ms=0, began_late=False, arrived_before=0)
            self.put(POOL_ID, pool)
        for account in accounts:
            account.pooled_at = pool

    def put(self, subscription_id: str, account: Account) -> None:
        self._change(subscription_bucket(subscription_id))[subscription_id] = account

    def edit(self, subscription_id: str) -> Account:
        """Replaces an account with a copy for modification, since a checkpoint may refer to it.
        The account leaves the pool."""
        rows = self._change(subscription_bucket(subscription_id))
        stored = rows[subscription_id]
        account = self._with_pool(stored, stored.pooled_at) if stored.pooled_at else stored.copy()
        account.pooled_at = None
        rows[subscription_id] = account
        return account

    def drop(self, subscription_id: str) -> None:
        if subscription_id != POOL_ID and self.get(subscription_id) is not None:
            del self._change(subscription_bucket(subscription_id))[subscription_id]

    def rename(self, ids: Mapping[str, str]) -> None:
        """Replaces the ids, and drops the accounts that have no new one."""
        accounts = self.items()
        for old_id, _ in accounts:
            self.drop(old_id)
        for old_id, account in accounts:
            if old_id in ids:
                self.put(ids[old_id], account)

    def mark_all_changed(self) -> None:
        super().mark_all_changed()
        if self._stored != _UNCHANGED:
            self._stored = None

    def succeed(self, replaced: BucketTable[str, Account]) -> None:
        super().succeed(replaced)
        self._stored = None

    def freeze(self) -> list[FrozenSegment]:
        frozen = super().freeze()
        if self._stored != (self.unused_offsets, self.deletions):
            self._stored = self.unused_offsets, self.deletions
            head = VERSION_BYTE + _UNUSED_OFFSETS.pack(self.unused_offsets)
            data = head + self.deletions.encode()
            frozen.append((_LOG, None if self._stored == _UNCHANGED else lambda: data))
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        if name != _LOG:
            super().restore(name, data)
            return
        reader = SegmentReader(name, data)
        (self.unused_offsets,) = reader.numbers(_UNUSED_OFFSETS)
        self.deletions = read_history(reader)
        self._stored = self.unused_offsets, self.deletions


def _encode(bucket: dict[str, Account]) -> bytes:
    parts = [VERSION_BYTE]
    for subscription_id in sorted(bucket):
        name = subscription_id.encode()
        parts += (_ID_BYTES.pack(len(name)), name, bucket[subscription_id].encode())
    return b"".join(parts)


def _decode(name: bytes, data: bytes) -> dict[str, Account]:
    reader = SegmentReader(name, data)
    return {reader.text(size): read_account(reader) for (size,) in reader.rows(_ID_BYTES)}
