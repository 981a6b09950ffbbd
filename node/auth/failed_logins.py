"""Limits how often a host may fail to authenticate."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager

from node.auth.rate_limit import TokenBucket, throttled

USER_FAILURES_BURST, USER_FAILURES_PER_S = 10, 1
HOST_FAILURES_BURST, HOST_FAILURES_PER_S = 50, 5
_BUCKETS_MAX = 20_000


class FailedLogins:
    """Counts failures per host, and per user name on that host.

    There is no limit per user alone, because it would let anyone lock a user out. Tokens count
    under the empty user name.
    """

    def __init__(self) -> None:
        self._buckets: OrderedDict[tuple[str, str | None], TokenBucket] = OrderedDict()

    def check(self, host: str, user: str) -> None:
        """Raises RequestRefused THROTTLED if no further attempt is allowed yet."""
        for key in _keys(host, user):
            bucket = self._buckets.get(key)
            if bucket is not None and (wait_s := bucket.wait_s(1)):
                raise throttled("too many failed attempts to authenticate from this host", wait_s)

    @contextmanager
    def attempt(self, host: str, user: str) -> Iterator[None]:
        """Checks the limit, and counts a failure unless the block completes.

        Cancellation counts too, or a caller with short deadlines could have passwords hashed
        without limit.
        """
        self.check(host, user)
        try:
            yield
        except BaseException:
            self._record(host, user)
            raise

    def _record(self, host: str, user: str) -> None:
        for key in _keys(host, user):
            if key not in self._buckets:
                self._buckets[key] = (
                    TokenBucket(HOST_FAILURES_PER_S, HOST_FAILURES_BURST)
                    if key[1] is None
                    else TokenBucket(USER_FAILURES_PER_S, USER_FAILURES_BURST)
                )
            self._buckets.move_to_end(key)
            self._buckets[key].take(1)
        while len(self._buckets) > _BUCKETS_MAX:
            self._buckets.popitem(last=False)


def _keys(host: str, user: str) -> tuple[tuple[str, str | None], ...]:
    return (host, user[:200]), (host, None)
