"""Checks the selectors of consumers, and reads what message groups need from a record."""

from __future__ import annotations

from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import SelectorError, admit_selector
from node.base.rpc.errors import bad_request
from quorumq.v1.records_pb2 import Record


def check_selector(field: str, text: str) -> None:
    """Raises RequestRefused BAD_REQUEST if the text is not a selector."""
    try:
        admit_selector(text)
    except SelectorError as error:
        raise bad_request(field, str(error)) from error


def closes_group(record: Record) -> bool:
    """Returns whether the record is the last one of its message group."""
    sequence = selector_lookup(record)("JMSXGroupSeq")
    return isinstance(sequence, int) and sequence < 0
