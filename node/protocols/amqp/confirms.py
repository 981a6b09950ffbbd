"""Turns the outcomes of a channel's messages into basic.ack and basic.nack frames."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import partial
from itertools import groupby

from node.protocols.amqp.frames import BASIC_CLASS, FRAME_END, METHOD_FRAME

_CONFIRM = struct.Struct(">BHIHHQ?c")
_PAYLOAD_BYTES = 13
_ACK = 80
_NACK = 120


class ConfirmSequence:
    """Confirms the messages of a channel, which are numbered from 1, in any order.

    `multiple` covers every lower number, so it is used only when none of those is unconfirmed.
    """

    __slots__ = ("_ahead", "_confirmed_through", "_frame")

    def __init__(self, channel: int) -> None:
        # This takes the method, the number, `multiple` and the frame's end.
        self._frame = partial(_CONFIRM.pack, METHOD_FRAME, channel, _PAYLOAD_BYTES, BASIC_CLASS)
        self._confirmed_through = 0
        # This maps the number before each range that was confirmed early to the range's last
        # number.
        self._ahead: dict[int, int] = {}

    def frames(self, first: int, is_stored: Sequence[bool | None]) -> bytes:
        """Confirms the consecutive messages from the number `first` on, except those with None."""
        parts = []
        for is_ack, alike in groupby(is_stored):
            last = first + len(list(alike)) - 1
            method = _ACK if is_ack else _NACK
            if is_ack is None:
                pass  # The gap keeps a later `multiple` from covering these.
            elif first == self._confirmed_through + 1:
                parts.append(self._frame(method, last, last > first, FRAME_END))
                self._confirmed_through = last
                while self._confirmed_through in self._ahead:
                    self._confirmed_through = self._ahead.pop(self._confirmed_through)
            else:
                parts += (self._frame(method, n, False, FRAME_END) for n in range(first, last + 1))
                self._ahead[first - 1] = last
            first = last + 1
        return b"".join(parts)
