"""Reports to a queue's leaders how many consumers a shared session stands for."""

from __future__ import annotations

import asyncio

from node.base.rpc.errors import RequestRefused
from node.delivery.push.rotation import ReceiverRotation
from node.delivery.push.source import ConsumerConflict, PushReceiver
from node.delivery.queue.session.session import QueueSession


class ConsumerRoster:
    """Admits consumers once the leaders have accepted them, and merges concurrent changes.

    Each change raises `version`. One report is in flight at a time.
    """

    def __init__(self) -> None:
        self.rotation = ReceiverRotation()
        self.joining: dict[PushReceiver, int] = {}  # each with the version that added it
        self.version = 0
        self.confirmed_version = 0
        self.left = asyncio.Event()  # set whenever a consumer leaves
        self._exclusive: PushReceiver | None = None
        self._session: QueueSession | None = None
        self._reported_version: int | None = None
        self._accepted = False  # The leaders have accepted the consumers in `rotation`.

    @property
    def count(self) -> int:
        return len(self.rotation) + len(self.joining)

    @property
    def is_reserved(self) -> bool:
        """Whether one of these consumers must receive all that is leased to their session."""
        return self._exclusive is not None or (self.rotation.is_single_active and self.count > 0)

    def join(self, receiver: PushReceiver, *, is_exclusive: bool) -> None:
        if self._exclusive is not None or (is_exclusive and self.count):
            raise ConsumerConflict
        self.version += 1
        self.joining[receiver] = self.version
        self._exclusive = receiver if is_exclusive else None

    def check_joined(self, receiver: PushReceiver, failure: RequestRefused | None) -> None:
        """Raises RequestRefused if a receiver that is no longer joining was not admitted."""
        if receiver not in self.rotation:
            raise RequestRefused.from_error(failure.error) if failure else ConsumerConflict()

    def leave(self, receiver: PushReceiver) -> None:
        if self.joining.pop(receiver, None) is not None or receiver in self.rotation:
            self.rotation.remove(receiver)
            self.left.set()
            self.version += 1
        if self._exclusive is receiver:
            self._exclusive = None

    def use_session(self, session: QueueSession | None) -> None:
        self._session = session
        self._reported_version = None
        self._accepted = False
        if session is not None and self.count:
            self.version += 1
            self.sync()

    def cancel_all(self, why: RequestRefused) -> None:
        for receiver in self.rotation:
            self.leave(receiver)
            receiver.cancelled(why)

    def sync(self) -> None:
        """Takes the leaders' answer, and sends the next report."""
        session = self._session
        if self.confirmed_version == self.version or session is None:
            return
        if (version := self._reported_version) is not None:
            is_accepted = session.is_presence_accepted()
            if is_accepted is None:  # The report is still in flight.
                return
            self._answered(version, is_accepted)
        if self.confirmed_version < self.version:
            self._reported_version = self.version
            session.report_presence(self.count, is_exclusive=self._exclusive is not None)

    def _answered(self, version: int, is_accepted: bool) -> None:
        self._reported_version = None
        self.confirmed_version = version
        for receiver in [one for one, since in self.joining.items() if since <= version]:
            if is_accepted:
                del self.joining[receiver]
                self.rotation.add(receiver)
            else:
                self.leave(receiver)
        if not (is_accepted or self._accepted):
            # Another node took the queue for exclusive use while this one had no session.
            self.cancel_all(ConsumerConflict())
        self._accepted |= is_accepted
