"""Counts a consumer's credit on the leader of one partition.

The serving node and the leader change the credit at the same time, and their messages cross. They
therefore exchange running totals. The node sends how much it has `allowed`. The leader counts what
it has `given`, so the difference is unused, and how much of that the consumer still has `held`.

The node counts `held + allowed - given` against the consumer's window, so only `allow` may raise
that sum. For example, with a window of 2:

    event                                         allowed  given  held  renewed
    The node allows 2 records.                    2        0      0     0
    An entry grants 2.                            2        2      2     0
    The next acknowledges 1, which renews it.     2        2      2     1
    The same entry grants 1 in its place.         2        2      2     0

The node needs no report of the last two steps. If no record takes renewed credit, `held` falls when
the entry is applied. The node must then be told, so that it allows more. But if it has not heard of
the grant yet, `given` falls too. That *refund* leaves its last report true.

Bytes are counted alongside. The sizes of single held records are not known, so averages are used.
"""

from __future__ import annotations

from collections import deque


class CreditLedger:
    """Holds the totals of one consumer. Others only read the public fields.

    Each method that returns a bool returns whether the serving node must be sent the new totals.
    With `reports_exhaustion`, that includes the moment at which the credit is used up.
    """

    def __init__(self, *, reports_exhaustion: bool) -> None:
        self.allowed_records = 0
        self.allowed_bytes = 0
        self.given_records = 0  # A grant counts as given and held as soon as it is proposed.
        self.given_bytes = 0
        self.held_records = 0
        self.held_bytes = 0
        # Allowed less given, which `_count_unused` keeps current. Both are 0 if either is.
        self.unused_records = 0
        self.unused_bytes = 0

        # The grants in entries that are not applied yet, each as its index and its records.
        self.proposed: deque[tuple[int, int]] = deque()
        self.proposed_records = 0  # their sum

        # The unspent credit of the records that the unapplied entry at this index acknowledges.
        self.renewal_index = 0  # 0 if there is no such entry
        self.renewed_records = 0
        self.renewed_bytes = 0

        self._reports_exhaustion = reports_exhaustion
        self._reported_given_records = 0
        self._reported_given_bytes = 0

    # --- the serving node ------------------------------------------------------------------------

    def open(self, held_records: int, held_bytes: int) -> None:
        """Sets what the session already holds."""
        self.held_records = held_records
        self.held_bytes = held_bytes

    def allow(self, records: int, size: int) -> bool:
        """Sets the allowed totals. Credit that is already spent cannot be recalled."""
        is_recall = records < self.allowed_records or size < self.allowed_bytes
        self.allowed_records = max(records, self.given_records)
        self.allowed_bytes = max(size, self.given_bytes)
        self._count_unused()
        return is_recall or not self.unused_records

    def note_reported(self) -> None:
        """Notes that the node is sent the totals. Nothing given so far can be refunded."""
        self._reported_given_records = self.given_records
        self._reported_given_bytes = self.given_bytes

    # --- an entry: `renew`, `propose`, and then `apply` or `reject` ------------------------------

    def renew(self, index: int, records: int) -> None:
        """Makes the credit of records that the entry at `index` acknowledges available at once."""
        average_bytes = -(-self.held_bytes // max(1, self.held_records))  # rounded up
        self.renewal_index = index
        self.renewed_records += records
        self.renewed_bytes += records * max(1, average_bytes)

    def propose(self, index: int, records: int, size: int) -> bool:
        """Spends credit, renewed credit first, on a grant in the entry at `index`."""
        self.proposed.append((index, records))
        self.proposed_records += records
        records_from_renewal = min(records, self.renewed_records)
        bytes_from_renewal = min(size, self.renewed_bytes)
        self.renewed_records -= records_from_renewal
        self.renewed_bytes -= bytes_from_renewal
        must_report = False
        if not self.renewed_records and self.renewed_bytes > size:
            # Smaller records have replaced larger ones, so the window may have room for more.
            self.held_bytes = max(size, self.held_bytes - self.renewed_bytes)
            must_report = True
        if not (self.renewed_records and self.renewed_bytes):
            self.renewed_records = self.renewed_bytes = 0
        if records > records_from_renewal or size > bytes_from_renewal:
            must_report |= self.spend(records - records_from_renewal, size - bytes_from_renewal)
        return must_report

    def reject(self, index: int) -> None:
        """Discards the grants and the renewal of rejected entries, from `index` on. The grants stay
        `held` until the next `apply`."""
        while self.proposed and self.proposed[-1][0] >= index:
            _, records = self.proposed.pop()
            self.proposed_records -= records
        if self.renewal_index >= index:
            self.renewal_index = self.renewed_records = self.renewed_bytes = 0

    def apply(self, applied_index: int, leased_records: int, *, may_refund: bool) -> bool:
        """Follows the state machine, in which the consumer holds `leased_records`."""
        while self.proposed and self.proposed[0][0] <= applied_index:
            _, records = self.proposed.popleft()
            self.proposed_records -= records
        if self.renewal_index > applied_index:
            return False  # Reporting its records as free would let their credit be spent twice.
        held_records = leased_records + self.proposed_records
        if self.renewed_records and may_refund:
            self._refund(min(self.renewed_records, self.held_records - held_records))
        self.renewal_index = self.renewed_records = self.renewed_bytes = 0
        if held_records == self.held_records:
            return False
        self.held_bytes = self.held_bytes * held_records // max(1, self.held_records)
        self.held_records = held_records
        return True

    def _refund(self, records: int) -> None:
        """Undoes the grant of so many records, if the node has heard of none of them."""
        unreported = self.given_records - self._reported_given_records
        if not 0 < records <= unreported:
            return
        size = (self.given_bytes - self._reported_given_bytes) * records // unreported
        self.given_records -= records
        self.held_records -= records
        self.given_bytes -= size
        self.held_bytes -= size
        self._count_unused()

    # --- records that need no entry, because they were leased ahead ------------------------------

    def replace(self, size: int) -> bool:
        """Exchanges one held record for another of this size."""
        average_bytes = -(-self.held_bytes // max(1, self.held_records))  # rounded up
        if size > average_bytes:
            return self.spend(0, size - average_bytes)
        if 2 * size >= average_bytes:
            return False  # The difference is not worth a report.
        self.held_bytes -= average_bytes - size
        return True

    def spend(self, records: int, size: int) -> bool:
        """Moves unused credit to `given` and `held`."""
        self.given_records += records
        self.held_records += records
        self.given_bytes += size
        self.held_bytes += size
        self._count_unused()
        return self._reports_exhaustion and not self.unused_records

    def _count_unused(self) -> None:
        records = self.allowed_records - self.given_records
        size = self.allowed_bytes - self.given_bytes
        has_credit = records > 0 and size > 0
        self.unused_records = records if has_credit else 0
        self.unused_bytes = size if has_credit else 0
