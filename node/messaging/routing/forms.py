"""Decides which record a queue stores for a routed message.

Most queues store the message as it was published, with a header that names the exchange. Two things
on the way to a queue change that:

- A delayed exchange turns the header `x-delay` into the record's delay.
- An SNS subscription adds its envelope, and the delay and deduplication of its SQS queue.

Together they make the *form* of the queue's copy. The router finds the form, and `CopyForms` builds
the record. Publishers (copies.py), transactions and dead letters each store records in their own
way, but all get them from here, so a subscription has the same effect on each of them.
"""

from __future__ import annotations

from typing import NamedTuple

from node.base.records.delay_header import delayed_copy
from node.base.records.headers import exchange_field
from node.base.work.steps import Steps
from node.messaging.routing.sns.forms import Notification, SnsOptions, SubscriptionForm


class CopyForm(NamedTuple):
    """Queues with equal forms get equal records, which a shared group stores only once."""

    is_delayed: bool
    subscription: SubscriptionForm | None


class Copy(NamedTuple):
    record: bytes
    has_dedup_id: bool


class CopyForms:
    """Builds the copies of routed messages for one node."""

    def __init__(self, sns: SnsOptions) -> None:
        self._sns = sns

    def of(self, data: bytes, exchange: str, *, has_dedup_id: bool = False) -> MessageCopies:
        """Takes a serialized record, and the exchange that it was published to."""
        return MessageCopies(data, exchange, has_dedup_id, self._sns)


class MessageCopies:
    """Builds the copies of one message, and shares the work between their forms."""

    def __init__(self, data: bytes, exchange: str, has_dedup_id: bool, sns: SnsOptions) -> None:
        self._exchange = exchange
        self._has_dedup_id = has_dedup_id
        self._sns = sns
        # Both are keyed by whether the copy is delayed.
        self._records = {False: data}
        self._notifications: dict[bool, Notification] = {}

    def exceeds_message_size(self, form: CopyForm) -> bool:
        """Returns whether the MaximumMessageSize of a subscribed queue refuses the message."""
        if form.subscription is None:
            return False
        return self._notification(form).exceeds_message_size(form.subscription)

    def copy(self, form: CopyForm, *, deduplicates: bool) -> Steps[Copy]:
        """With `deduplicates`, a FIFO topic or queue may give the record a `dedup_id`."""
        if form.subscription is None:
            return Copy(self._record(form) + exchange_field(self._exchange), self._has_dedup_id)
        notification = self._notification(form)
        record, has_dedup_id = yield from notification.copy(form.subscription, deduplicates)
        return Copy(record, has_dedup_id)

    def record(self, form: CopyForm) -> Steps[bytes]:
        """Returns the copy for a transaction or a dead letter, which cannot have a `dedup_id`."""
        return (yield from self.copy(form, deduplicates=False)).record

    def _record(self, form: CopyForm) -> bytes:
        if form.is_delayed not in self._records:
            self._records[True] = delayed_copy(self._records[False])
        return self._records[form.is_delayed]

    def _notification(self, form: CopyForm) -> Notification:
        if form.is_delayed not in self._notifications:
            notification = Notification(self._record(form), self._exchange, self._sns)
            self._notifications[form.is_delayed] = notification
        return self._notifications[form.is_delayed]
