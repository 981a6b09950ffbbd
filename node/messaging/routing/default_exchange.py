"""Refuses the use of the default exchange in a binding or a mapping."""

from __future__ import annotations

from node.base.rpc.errors import RequestRefused


def default_exchange_refusal() -> RequestRefused:
    return RequestRefused("PERMISSION_DENIED", "operation not permitted on the default exchange")
