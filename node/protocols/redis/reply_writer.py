"""Encodes the replies of one connection, counts them, and passes them to its output."""

from __future__ import annotations

from collections.abc import Sequence

from node.protocols.redis.handlers import Reply
from node.protocols.redis.replies import encode, error_text
from node.protocols.redis.session import (
    ClientSession,
)

_JOINED_BYTES_MAX = 4 << 20


class ReplyWriter:
    """A `label` is the name under which the metrics count a command."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session
        self._client = session.client
        self._counted = session.client.server.counted

    def send(self, label: str, replies: Sequence[Reply], *, counts: bool = True) -> None:
        """Sends the replies to one or more commands of one kind in one write."""
        if not replies:
            return
        if counts:
            requests = self._counted.requests
            requests[label] = requests.get(label, 0) + len(replies)
        parts = []
        for reply in replies:
            if type(reply) is bytes:  # This is the reply to XADD, which is the most frequent.
                parts.append(b"$%d\r\n%b\r\n" % (len(reply), reply))
                continue
            if isinstance(reply, Exception):
                self._count_error(reply)
            parts += encode(reply, self._session.version)

        output = self._client.output
        # The replies to XADD are many and short, so they are not worth measuring.
        if label != "XADD" and sum(map(len, parts)) > _JOINED_BYTES_MAX:
            output.write(list(parts))
        else:
            output.send(b"".join(parts))
        if output.is_paused:  # The transport's buffer must show the whole backlog.
            output.flush()

    def _count_error(self, error: Exception) -> None:
        code = error_text(error).partition(" ")[0]
        errors = self._counted.errors
        errors[code] = errors.get(code, 0) + 1
