"""Defines what an SQS operation is given, and the checks of parameters and batches that all
share."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from node.api.context import RequestContext
from node.protocols.sqs.errors import SqsError, invalid_value, missing
from node.protocols.sqs.exchange import SqsRequest
from node.protocols.sqs.shapes import Parameters

ENTRIES_MAX = 10
_ENTRY_ID = re.compile(r"[A-Za-z0-9_-]{1,80}")

# An entry has either a result, which may be empty, or an error.
EntryResult = Parameters | SqsError


@dataclass(slots=True)
class SqsCall:
    """Holds a parsed request, and collects the warnings for its response."""

    request: SqsRequest
    parameters: Parameters
    context: RequestContext
    # Whether queues must be looked up in the current catalog, instead of this node's copy.
    needs_fresh: bool = False
    warnings: list[str] = field(default_factory=list)
    # A call with a large result sets this. It runs when that has been rendered, or has failed.
    on_end: Callable[[], None] | None = None


def required(parameters: Parameters, name: str) -> Any:
    """Returns a string, list or map that must not be empty."""
    value = parameters.get(name)
    if not value:
        raise missing(name)
    return value


def integer(parameters: Parameters, name: str, least: int, most: int, default: int) -> int:
    value: int | None = parameters.get(name)
    if value is None:
        return default
    if not least <= value <= most:
        bounds = f"between {least} and {most}" if least else f">= 0 and <= {most}"
        raise invalid_value(name, value, f"Must be {bounds}, if provided.")
    return value


def entries_of(parameters: Parameters, operation: str) -> list[Parameters]:
    """Returns the entries of a batch. Raises SqsError for what fails the whole request."""
    entries: list[Parameters] = parameters.get("Entries", [])
    if not entries:
        message = f"There should be at least one {operation}RequestEntry in the request."
        raise SqsError("EmptyBatchRequest", message)
    if len(entries) > ENTRIES_MAX:
        raise SqsError(
            "TooManyEntriesInBatchRequest",
            f"Maximum number of entries per request are {ENTRIES_MAX}."
            f" You have sent {len(entries)}.",
        )
    seen = set()
    for entry in entries:
        entry_id = entry.get("Id", "")
        if not _ENTRY_ID.fullmatch(entry_id):
            raise SqsError(
                "InvalidBatchEntryId",
                "A batch entry id can only contain alphanumeric characters, hyphens and"
                " underscores. It can be at most 80 letters long.",
            )
        if entry_id in seen:
            raise SqsError("BatchEntryIdsNotDistinct", f"Id {entry_id} repeated.")
        seen.add(entry_id)
    return entries


def batch_result(entries: Sequence[Parameters], results: Sequence[EntryResult]) -> Parameters:
    """Returns the result of a batch. SDKs retry requests but not entries, so if every entry has
    met a temporary failure, such as a missing leader, this raises it for the whole request."""
    successful = []
    failed = []
    temporary = []
    for entry, result in zip(entries, results, strict=True):
        if not isinstance(result, SqsError):
            successful.append({"Id": entry["Id"], **result})
            continue
        if result.is_retried:
            temporary.append(result)
        error = {"Code": result.kind.query_code, "Message": result.message}
        failed.append({"Id": entry["Id"], "SenderFault": not result.is_retried, **error})
    if len(temporary) == len(entries):
        raise temporary[0]
    return {"Successful": successful, "Failed": failed}


def single_result(results: Sequence[EntryResult]) -> Parameters:
    (result,) = results
    if isinstance(result, SqsError):
        raise result
    return result
