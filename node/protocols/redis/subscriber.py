"""Holds the Pub/Sub subscriptions of one connection, and the messages that wait for its client.

Waiting messages are not encoded yet, so all subscribers of a node share one copy of each.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Protocol

from node.api.channels import ChannelApi, ChannelRights, LiveMessage, LiveSubscription, SpaceKind
from node.base.work.budget import WorkBudget
from node.base.work.steps import mapped
from node.protocols.connection.output import Output

BACKLOG_BYTES_MAX = 32 << 20
NODE_BACKLOG_BYTES_MAX = 96 << 20
_ENTRY_BYTES = 256  # This is what each subscriber adds to a waiting message.


class Form(Enum):
    """A kind of subscription. The value is the prefix of its commands, as in PSUBSCRIBE."""

    CHANNEL = b""
    PATTERN = b"p"
    SHARD = b"s"

    @property
    def space_kind(self) -> SpaceKind:
        return SpaceKind.SHARD_CHANNELS if self is Form.SHARD else SpaceKind.CHANNELS


class SubscribedClient(Protocol):
    """Describes a connection to its subscriber."""

    output: Output

    @property
    def is_writable(self) -> bool: ...

    def resume_output(self) -> None: ...

    def abort(self, why: str = "") -> None: ...


class SubscribedSession(Protocol):
    version: int

    @property
    def channel_rights(self) -> ChannelRights: ...


class Backlogs:
    """Bounds the memory of the messages that wait for all subscribers of the node.

    `LiveMessage.derived` serves as a reference count, so that a shared message is charged once.
    """

    def __init__(self) -> None:
        self.used_bytes = 0
        self.behind: dict[ChannelSubscriber, None] = {}  # the subscribers that have a backlog

    def hold(self, message: LiveMessage) -> None:
        self.used_bytes += _ENTRY_BYTES + (0 if message.derived else _size(message))
        message.derived = (message.derived or 0) + 1

    def release(self, message: LiveMessage) -> None:
        message.derived -= 1
        self.used_bytes -= _ENTRY_BYTES + (0 if message.derived else _size(message))

    def make_room(self) -> None:
        """Evicts the slowest subscribers, down to 7/8 of the limit so that sorting is rare."""
        if self.used_bytes > NODE_BACKLOG_BYTES_MAX:
            for subscriber in sorted(self.behind, key=lambda one: -one.backlog_bytes):
                if self.used_bytes > NODE_BACKLOG_BYTES_MAX * 7 // 8:
                    subscriber.evict("it is furthest behind, and other subscribers need the memory")


@dataclass(eq=False, repr=False)
class ChannelSubscriber:
    """Sends messages while the client reads them and its quota allows that.

    Otherwise they wait in the backlog, in order, until the connection calls `drain`. A client whose
    backlog grows too large is evicted, which closes its connection.
    """

    _client: SubscribedClient
    _session: SubscribedSession
    _api: ChannelApi
    _work: WorkBudget
    _backlogs: Backlogs

    def __post_init__(self) -> None:
        # The subscriptions of each form, by channel or pattern.
        self.tables: dict[Form, dict[str, LiveSubscription]] = {form: {} for form in Form}
        self.is_holding = False  # Messages wait for the reply to the running command.
        self.is_closed = False
        self.backlog_bytes = 0
        self._backlog: deque[tuple[LiveMessage, LiveSubscription]] = deque()
        # How many messages of the backlog precede the waiting command; None if no command waits.
        self._before_command: int | None = None
        self._quota_timer: asyncio.TimerHandle | None = None  # set while the quota pauses sending

    @property
    def is_subscribed(self) -> bool:
        return any(self.tables.values())

    def count(self, form: Form) -> int:
        """Returns the number in a confirmation. As in Redis, shard channels are counted apart."""
        tables = self.tables
        if form is Form.SHARD:
            return len(tables[form])
        return len(tables[Form.CHANNEL]) + len(tables[Form.PATTERN])

    def subscriptions(self) -> Iterator[LiveSubscription]:
        for table in self.tables.values():
            yield from table.values()

    def add(self, form: Form, subscription: LiveSubscription) -> None:
        if not self.is_closed and subscription.pattern not in self.tables[form]:
            self._api.subscribe(subscription, self._session.channel_rights)
            self.tables[form][subscription.pattern] = subscription

    def remove(self, form: Form, name: str) -> None:
        if (subscription := self.tables[form].pop(name, None)) is not None:
            self._api.unsubscribe(subscription)

    def clear(self) -> None:
        """Ends all subscriptions, and drops the waiting messages."""
        ended = list(self.subscriptions())
        self.tables = {form: {} for form in Form}
        self._work.start(mapped(self._api.unsubscribe, ended))
        while self._backlog:
            self._take()

    def close(self) -> None:
        self.is_closed = True
        self.clear()
        if self._quota_timer is not None:
            self._quota_timer.cancel()

    def evict(self, why: str) -> None:
        self.close()
        self._client.abort(why)

    def missed_messages(self) -> None:
        """Closes the connection, which is the only sign of a loss that Redis clients know."""
        if not self.is_closed:
            self.evict("it may have missed messages")

    # --- messages

    def deliver_live(self, message: LiveMessage, matches: Sequence[LiveSubscription]) -> int:
        """Sends or queues a message once for each matching subscription, and returns how often."""
        rights = self._session.channel_rights
        if rights.context.authorizer is not None and not rights.may_receive(message.topic):
            self._check_rights(matches, rights)
            return 0
        count = 0
        for subscription in matches:
            if self.is_closed or not self._has(subscription):
                continue
            count += 1
            if not self._backlog and self._may_send():
                self._send(message, subscription)
            else:
                self._keep(message, subscription)
        return count

    def drain(self) -> None:
        while self._backlog and self._may_send():
            message, subscription = self._take()
            # After the confirmation of an UNSUBSCRIBE, a client would take it for a reply.
            if self._has(subscription):
                self._send(message, subscription)
            else:
                self._client.output.charge(_ENTRY_BYTES)  # Skipping also counts as work.

    def take_reply_turn(self) -> bool:
        """Lets the next command start, or returns False while messages that preceded it wait. The
        first call for a command fixes which messages those are."""
        if self._before_command is None:
            self._before_command = len(self._backlog)
        if self._before_command:
            return False
        self._before_command = None
        return True

    def _check_rights(self, matches: Sequence[LiveSubscription], rights: ChannelRights) -> None:
        """Evicts the client if it may no longer subscribe. A channel that is denied within an
        allowed pattern is no reason for that."""
        if not all(rights.may_subscribe(one.pattern, is_glob=one.has_wildcards) for one in matches):
            self.evict("it has lost the right to one of its subscriptions")

    def _has(self, subscription: LiveSubscription) -> bool:
        return self.tables[_form_of(subscription)].get(subscription.pattern) is subscription

    def _may_send(self) -> bool:
        """Returns whether a message can be sent now. Starts the timer if the quota forbids it."""
        if self.is_holding or self._quota_timer is not None or not self._client.is_writable:
            return False
        if pause_s := self._api.delivery_pause_s(self._session.channel_rights.context):
            # The pause is capped, so that a raised quota takes effect soon.
            pause_s = min(max(pause_s, 0.001), 1.0)
            self._quota_timer = asyncio.get_running_loop().call_later(pause_s, self._quota_passed)
        return not pause_s

    def _quota_passed(self) -> None:
        self._quota_timer = None
        self._client.resume_output()

    def _keep(self, message: LiveMessage, subscription: LiveSubscription) -> None:
        self._backlog.append((message, subscription))
        self._backlogs.behind[self] = None
        self._backlogs.hold(message)
        self.backlog_bytes += _ENTRY_BYTES + _size(message)
        if self.backlog_bytes > BACKLOG_BYTES_MAX:
            self.evict(f"it has left more than {BACKLOG_BYTES_MAX} bytes of messages unread")
        self._backlogs.make_room()

    def _take(self) -> tuple[LiveMessage, LiveSubscription]:
        message, subscription = self._backlog.popleft()
        self._backlogs.release(message)
        self.backlog_bytes -= _ENTRY_BYTES + _size(message)
        if not self._backlog:
            del self._backlogs.behind[self]
        if self._before_command:
            self._before_command -= 1
        return message, subscription

    def _send(self, message: LiveMessage, subscription: LiveSubscription) -> None:
        session = self._session
        form = _form_of(subscription)
        words = [form.value + b"message", message.topic.encode("latin-1"), message.data]
        if form is Form.PATTERN:
            words.insert(1, subscription.pattern.encode("latin-1"))
        self._api.count_delivery(message, session.channel_rights.context)
        self._client.output.send(push(session.version, words))


def push(version: int, words: Sequence[bytes | None], count: int | None = None) -> bytes:
    """Encodes a message, or with a `count` a confirmation. RESP2 has only arrays for these."""
    is_resp3 = version == 3
    length = len(words) if count is None else len(words) + 1
    parts = [(b">%d\r\n" if is_resp3 else b"*%d\r\n") % length]
    for word in words:
        if word is None:
            parts.append(b"_\r\n" if is_resp3 else b"$-1\r\n")
        else:
            parts += (b"$%d\r\n" % len(word), word, b"\r\n")
    if count is not None:
        parts.append(b":%d\r\n" % count)
    return b"".join(parts)


def _form_of(subscription: LiveSubscription) -> Form:
    if subscription.space.kind is SpaceKind.SHARD_CHANNELS:
        return Form.SHARD
    return Form.PATTERN if subscription.has_wildcards else Form.CHANNEL


def _size(message: LiveMessage) -> int:
    return len(message.topic) + len(message.data)
