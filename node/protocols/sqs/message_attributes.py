"""Validates, filters and digests the attributes of messages."""

from __future__ import annotations

import base64
import hashlib
import re
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import NamedTuple

from node.protocols.sqs.errors import NOT_TEXT, SqsError, invalid, quoted
from node.protocols.sqs.shapes import Parameters

ATTRIBUTES_MAX = 10
NAME_LENGTH_MAX = 256
TRACE_HEADER = "AWSTraceHeader"
TRACE_HEADER_LENGTH_MAX = 4_096
_NAME_CHARACTERS = re.compile(r"[\w.-]*")
_NUMBER = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,4})?")
_NUMBER_LENGTH_MAX = 300
_DIGITS_MAX = 38
_MAGNITUDES = Decimal("1e-128"), Decimal("1e126")


class MessageAttribute(NamedTuple):
    """Holds a type with its custom label, and a value that is UTF-8 unless the type is Binary."""

    data_type: str
    value: bytes

    @property
    def is_binary(self) -> bool:
        return self.data_type.startswith("Binary")

    def on_wire(self) -> Parameters:
        if self.is_binary:
            encoded = base64.b64encode(self.value).decode()
            return {"BinaryValue": encoded, "DataType": self.data_type}
        return {"StringValue": self.value.decode(), "DataType": self.data_type}


Attributes = dict[str, MessageAttribute]


def parse_attributes(given: Mapping[str, Parameters]) -> Attributes:
    """Returns the MessageAttributes of a request. Raises SqsError."""
    if len(given) > ATTRIBUTES_MAX:
        raise invalid(
            f"Number of message attributes [{len(given)}] exceeds the allowed maximum"
            f" [{ATTRIBUTES_MAX}]."
        )
    for name in given:
        if problem := name_problem(name):
            raise invalid(f"The message attribute name '{quoted(name)}' is invalid. {problem}")
    return {name: parse_attribute(name, value) for name, value in given.items()}


def parse_system_attributes(given: Mapping[str, Parameters]) -> Attributes:
    """Returns the MessageSystemAttributes of a request. Raises SqsError."""
    attributes = {}
    for name, value in given.items():
        if name != TRACE_HEADER:
            raise invalid(f"Message system attribute name '{quoted(name)}' is invalid.")
        attributes[name] = attribute = parse_attribute(name, value)
        if attribute.data_type != "String" or len(attribute.value) > TRACE_HEADER_LENGTH_MAX:
            raise invalid(
                f"Message system attribute '{name}' must be of type String and have at most"
                f" {TRACE_HEADER_LENGTH_MAX} bytes."
            )
    return attributes


def name_problem(name: str) -> str:
    """Returns why an attribute cannot have this name, or an empty string if it can."""
    if not 0 < len(name) <= NAME_LENGTH_MAX:
        return f"Attribute name must have 1 to {NAME_LENGTH_MAX} characters."
    if not _NAME_CHARACTERS.fullmatch(name):
        return "Attribute name can contain letters, digits, underscores, hyphens and periods."
    if name[0] == "." or name[-1] == "." or ".." in name:
        return "Attribute name must not start or end with a period, or have periods in succession."
    if name.lower().startswith(("aws.", "amazon.")):
        return "The prefixes 'AWS.' and 'Amazon.' are reserved for internal use."
    return ""


def parse_attribute(name: str, given: Parameters) -> MessageAttribute:
    """Checks the type and the value of one attribute. Raises SqsError."""
    data_type = given.get("DataType", "")
    base_type, dot, label = data_type.partition(".")
    subject = f"Message (user) attribute '{name}'"
    if not data_type:
        raise invalid(f"{subject} must contain a non-empty attribute type.")
    if base_type not in ("String", "Number", "Binary") or (dot and not label):
        raise invalid(
            f"The message attribute '{name}' has an invalid message attribute type, the set of"
            " supported type prefixes is Binary, Number, and String."
        )
    if len(data_type) > NAME_LENGTH_MAX or NOT_TEXT.search(label):
        raise invalid(f"{subject} must have a type of at most {NAME_LENGTH_MAX} valid characters.")
    if given.get("StringListValues") or given.get("BinaryListValues"):
        raise SqsError("UnsupportedOperation", "Message attribute list values are not supported.")
    text = given.get("BinaryValue" if base_type == "Binary" else "StringValue")
    if not text:
        raise invalid(f"{subject} must contain a non-empty value of type '{base_type}'.")
    if given.get("BinaryValue") and given.get("StringValue"):
        raise invalid(f"{subject} must contain either a string value or a binary value.")
    if base_type == "Binary":
        try:
            return MessageAttribute(data_type, base64.b64decode(text, validate=True))
        except ValueError:
            raise invalid(f"{subject} has a binary value that is not base64.") from None
    if NOT_TEXT.search(text):
        raise invalid(f"{subject} has a value with invalid binary characters.")
    if base_type == "Number" and not is_number(text):
        raise invalid(f"Can't cast the value of message (user) attribute '{name}' to a number.")
    return MessageAttribute(data_type, text.encode())


def is_number(text: str) -> bool:
    match = _NUMBER.fullmatch(text) if len(text) <= _NUMBER_LENGTH_MAX else None
    if match is None:
        return False
    digits = match[1].replace(".", "").strip("0")
    if not digits:
        return True
    least, most = _MAGNITUDES
    return len(digits) <= _DIGITS_MAX and least <= Decimal(text).copy_abs() <= most


def size_of(attributes: Attributes) -> int:
    """Returns how many bytes the attributes add to the size of their message."""
    return sum(
        len(name.encode()) + len(data_type.encode()) + len(value)
        for name, (data_type, value) in attributes.items()
    )


def md5_of(data: bytes) -> str:
    return hashlib.md5(data, usedforsecurity=False).hexdigest()


def md5_of_attributes(attributes: Attributes) -> str:
    """Returns the digest that SDKs compute to verify attributes."""
    digest = hashlib.md5(usedforsecurity=False)
    for name, attribute in sorted(attributes.items()):
        kind = b"\x02" if attribute.is_binary else b"\x01"
        size = len(attribute.value).to_bytes(4)
        digest.update(_sized(name.encode()) + _sized(attribute.data_type.encode()) + kind + size)
        digest.update(attribute.value)
    return digest.hexdigest()


def _sized(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


class NameFilter:
    """Selects attributes by the MessageAttributeNames of a receive."""

    def __init__(self, patterns: Sequence[str]) -> None:
        self._names = frozenset(patterns)
        # SQS takes `bar.*` for every name that begins with `bar`, with or without the period.
        prefixes = (
            "" if pattern in ("All", "*") else pattern[:-2]
            for pattern in patterns
            if pattern in ("All", "*") or pattern.endswith(".*")
        )
        # Redundant prefixes are dropped, so a binary search finds the only one that can match.
        self._prefixes: list[str] = []
        for prefix in sorted(prefixes):
            if not self._has_prefix(prefix):
                self._prefixes.append(prefix)

    def __contains__(self, name: str) -> bool:
        return name in self._names or self._has_prefix(name)

    def _has_prefix(self, name: str) -> bool:
        index = bisect_right(self._prefixes, name)
        return index > 0 and name.startswith(self._prefixes[index - 1])
