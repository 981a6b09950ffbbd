"""Defines what a read of offloaded records raises."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from cluster.interfaces import CorruptRow


class RemoteFailure(Exception):
    """Offloaded records cannot be read. `reason` is the one that clients receive."""

    reason: str


class RemoteUnavailable(RemoteFailure):
    """The remote store does not answer, or this node has none. A later attempt may succeed."""

    reason = "REMOTE_UNAVAILABLE"


class RemoteDamaged(RemoteFailure):
    """An object is missing, or differs from what was uploaded."""

    reason = "CORRUPT"


class NotCached(CorruptRow):
    """A read needs data from the remote store, and can be repeated after `fetch`.

    Nothing is damaged. It is a CorruptRow so that whatever repairs and retries also fetches.
    `start()` begins the fetch without waiting for it. `is_store_down` means that the node's
    latest fetch has failed.
    """

    def __init__(
        self,
        message: str,
        start: Callable[[], None],
        load: Callable[[], Awaitable[object]],
        *,
        is_store_down: bool,
    ) -> None:
        super().__init__(message)
        self.failure: RemoteFailure | None = None
        self.is_store_down = is_store_down
        self.start = start
        self._load = load

    def __str__(self) -> str:
        return super().__str__() if self.failure is None else str(self.failure)

    async def fetch(self) -> object:
        """Loads the data, which then stays readable at least while the result is referenced.
        Otherwise sets `failure` and raises this error again. Cancellation ends only the wait."""
        try:
            return await self._load()
        except RemoteFailure as failure:
            self.failure = type(failure)(*failure.args)  # without its context, which is self
        try:
            raise self
        finally:
            del self  # A cycle through the traceback would keep the pieces that callers refer to.


class DamagedDescriptor(CorruptRow):
    """A descriptor among the pages with begin <= name < end is unreadable or missing."""

    def __init__(self, message: str, begin: bytes, end: bytes) -> None:
        super().__init__(message)
        self.begin = begin
        self.end = end
