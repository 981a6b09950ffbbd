"""Checks the tags of an SQS queue."""

from __future__ import annotations

from collections.abc import Mapping

from node.protocols.sqs.errors import NOT_TEXT, invalid

TAGS_MAX = 50
KEY_LENGTH_MAX = 128
VALUE_LENGTH_MAX = 256
_BAD_KEY = f"Tag keys must be between 1 and {KEY_LENGTH_MAX} characters in length."


def merged(current: Mapping[str, str], added: Mapping[str, str], queue_name: str) -> dict[str, str]:
    """Returns a queue's tags with more of them. Raises SqsError."""
    tags = {**current, **added}
    if len(tags) > TAGS_MAX:
        raise invalid(f"Too many tags added for queue {queue_name}.")
    for key, value in added.items():
        if not 0 < len(key) <= KEY_LENGTH_MAX:
            raise invalid(_BAD_KEY)
        if len(value) > VALUE_LENGTH_MAX:
            raise invalid(f"Tag values must be at most {VALUE_LENGTH_MAX} characters in length.")
        if NOT_TEXT.search(key + value):
            raise invalid("Tag keys and values must not contain control characters.")
    return tags
