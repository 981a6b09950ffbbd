"""Lets protocol adapters check a receipt before they settle it together with others."""

from __future__ import annotations

from node.base.rpc.errors import RequestRefused
from node.delivery.queue.receipts import subscription_of


def is_receipt_of(receipt: str, subscription_id: str) -> bool:
    """Returns whether the string is a well-formed receipt of this subscription."""
    try:
        return subscription_of(receipt, "receipt") == subscription_id
    except RequestRefused:
        return False
