"""Encodes the arguments of bindings, and interprets them for a headers exchange.

As in RabbitMQ, `x-match` says whether a message needs all or any of the other arguments as headers.
Names that begin with `x-` count only in the modes that end in `-with-x`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice

from google.protobuf.message import DecodeError

from node.base.rpc.errors import bad_request
from node.store.metadata.routing.model import ARGUMENT_BYTES_MAX, SNS_ATTRIBUTES_BYTES_MAX
from node.v1.routing_pb2 import BindingArguments
from quorumq.v1 import records_pb2 as pb

# Each argument takes at least two bytes, so reading this many is enough to refuse a longer list.
ARGUMENTS_READ_MAX = ARGUMENT_BYTES_MAX // 2 + 1
SNS_ROLE = "x-sns"  # See sns/model.py.
_MATCH = "x-match"
_MODES = (b"all", b"any", b"all-with-x", b"any-with-x")

# A header's name and comparable value. In a condition, None stands for any value.
Pair = tuple[str, Hashable]


@dataclass(frozen=True, slots=True)
class HeaderCondition:
    """Holds if the headers have all of `pairs`, or one of them unless `needs_all` is set."""

    needs_all: bool
    pairs: tuple[Pair, ...]


def stored_arguments(arguments: Iterable[pb.Header]) -> bytes:
    """Serializes arguments in the order of their names. Raises RequestRefused BAD_REQUEST."""
    arguments = list(islice(arguments, ARGUMENTS_READ_MAX))
    ordered = sorted(arguments, key=lambda header: header.name)
    message = BindingArguments(arguments=ordered)
    message.DiscardUnknownFields()
    data = message.SerializeToString(deterministic=True)
    is_sns = any(header.name == SNS_ROLE for header in ordered)
    bytes_max = SNS_ATTRIBUTES_BYTES_MAX if is_sns else ARGUMENT_BYTES_MAX
    if len(data) > bytes_max:
        text = f"have {len(data)} bytes or more, but at most {bytes_max} are allowed"
        raise bad_request("arguments", text)
    return data


def arguments_of(stored: bytes) -> Sequence[pb.Header]:
    try:
        return BindingArguments.FromString(stored).arguments
    except DecodeError:  # Only a restore can store an unchecked value.
        return ()


def check_match_mode(stored: bytes) -> None:
    """Raises RequestRefused BAD_REQUEST unless a headers exchange can use the arguments."""
    arguments = arguments_of(stored)  # `stored_arguments` has sorted them.
    at = bisect_left(arguments, _MATCH, key=lambda header: header.name)
    if _mode(arguments[at : at + 1]) not in _MODES:
        raise bad_request("arguments", f"{_MATCH} must be all, any, all-with-x or any-with-x")


def condition_of(stored: bytes) -> HeaderCondition:
    arguments = arguments_of(stored)
    mode = _mode(arguments)
    pairs = (
        (header.name, _comparable(header))
        for header in arguments
        if header.name != _MATCH and (mode.endswith(b"-x") or not header.name.startswith("x-"))
    )
    return HeaderCondition(not mode.startswith(b"any"), tuple(dict.fromkeys(pairs)))


def pairs_of(headers: Iterable[pb.Header]) -> dict[Pair, None]:
    """Returns every pair of a condition that the headers satisfy."""
    pairs: dict[Pair, None] = {}
    for header in headers:
        pairs[header.name, None] = None
        pairs[header.name, _comparable(header)] = None
    return pairs


def _mode(arguments: Iterable[pb.Header]) -> bytes:
    return next((header.value for header in arguments if header.name == _MATCH), b"all")


def _comparable(header: pb.Header) -> Hashable:
    """Returns a header's type and value, with a string typed as bytes. As in RabbitMQ, an integer
    never equals a float or a boolean."""
    if not header.HasField("value"):
        return None
    is_text = header.type in (pb.HEADER_TYPE_UNSPECIFIED, pb.HEADER_TYPE_STRING)
    kind = pb.HEADER_TYPE_BYTES if is_text else header.type
    return kind, header.value
