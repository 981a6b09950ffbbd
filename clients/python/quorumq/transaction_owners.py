"""Keeps the identities under which a client runs transactions, each one at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from quorumq import methods
from quorumq.connection import Connection, report
from quorumq.errors import Closed, RequestTimeout, TransactionAborted
from quorumq.tasks import Tasks
from quorumq.v1 import transactions_pb2 as pb

ABORT_AWAITED_S = 2.0  # An abort goes on in the background after this time.


class TransactionOwner:
    """A random session, or a transactional id with its `producer`."""

    def __init__(self, session: str = "") -> None:
        self.session = session
        self.producer: pb.TransactionalProducer | None = None
        self.number = 0  # of its latest transaction
        self.fenced: TransactionAborted | None = None
        self.is_delayed = False  # Its next transaction would wait for an unavailable partition.
        self.turn = asyncio.Lock()  # used only with a transactional id

    def sign(self, request: pb.TransactRequest) -> None:
        if self.producer is None:
            request.session = self.session
        else:
            request.producer.CopyFrom(self.producer)
        request.number = self.number

    def note_abort(self, error: TransactionAborted) -> None:
        """Stays fenced, because opening the id again would fence the newer producer in turn."""
        self.is_delayed |= error.abort_reason in ("NO_LEADER", "OUTCOME_UNKNOWN")
        if error.abort_reason == "PRODUCER_FENCED":
            self.fenced = error
        elif error.abort_reason in ("PRODUCER_EXPIRED", "TRANSACTION_NOT_FOUND"):
            self.producer = None


class TransactionOwners:
    """Lends owners to the transactions of one client, whose background work runs in `tasks`."""

    def __init__(self, connection: Connection) -> None:
        self.tasks = Tasks(report)
        self.is_closed = False
        self._connection = connection
        self._idle: list[TransactionOwner] = []
        self._named: dict[tuple[str, str], TransactionOwner] = {}
        self._lent: dict[TransactionOwner, Callable[[], None]] = {}
        self._returned = asyncio.Event()

    async def borrow(
        self, namespace: str, name: str | None, *, on_close: Callable[[], None], timeout_s: float
    ) -> TransactionOwner:
        """Opens the transactional id `name` on its first use. `on_close` must abort the
        transaction."""
        self._check_open()
        if name is not None:
            owner = self._named.setdefault((namespace, name), TransactionOwner())
            await self._take_turn(owner, namespace, name, timeout_s)
        else:
            owner = self._idle.pop() if self._idle else TransactionOwner(self._connection.new_id())
        self._lent[owner] = on_close
        return owner

    def give_back(self, owner: TransactionOwner) -> None:
        del self._lent[owner]
        if not owner.session:
            owner.turn.release()
        elif owner.fenced is None and not owner.is_delayed:
            self._idle.append(owner)
        if not self._lent:
            self._returned.set()

    async def close(self) -> None:
        """Aborts the open transactions, and waits briefly for aborts and commits in flight."""
        self.is_closed = True
        try:
            for on_close in list(self._lent.values()):
                on_close()
            self._returned.clear()
            if self._lent:
                async with asyncio.timeout(ABORT_AWAITED_S):
                    await self._returned.wait()
        except TimeoutError:
            pass  # The cluster aborts them after their timeout.
        finally:
            await self.tasks.close()

    def _check_open(self) -> None:
        if self.is_closed or self._connection.closed:
            raise self._connection.inherited or Closed("the client is closed")

    async def _take_turn(
        self, owner: TransactionOwner, namespace: str, name: str, timeout_s: float
    ) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await owner.turn.acquire()
        except TimeoutError:
            message = f"the previous transaction of {name!r} has not ended after {timeout_s:g} s"
            raise RequestTimeout(message, outcome_known=True) from None
        try:
            if owner.fenced is not None:
                raise owner.fenced.with_traceback(None)
            if owner.producer is None:
                request = pb.OpenTransactionalProducerRequest(
                    transactional_id=name, namespace=namespace
                )
                response = await self._connection.call(
                    methods.OPEN_TRANSACTIONAL_PRODUCER, request, timeout_s=timeout_s
                )
                owner.producer, owner.number = response.producer, 0
            self._check_open()
        except BaseException:
            owner.turn.release()
            raise
