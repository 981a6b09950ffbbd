"""Reads the credentials of a request that is signed with AWS Signature Version 4.

This module rebuilds the text that the client signed. The authenticator, which has the secrets,
compares the signature.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import NamedTuple
from urllib.parse import quote, unquote_to_bytes

from node.api.auth.access_keys import WrongSignature, is_access_key_id
from node.api.auth.credentials import Credentials, SignedRequest, parse_authorization
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.protocols.sqs.errors import SqsError

ALGORITHM = "AWS4-HMAC-SHA256"
CLOCK_SKEW_S_MAX = 15 * 60
EXPIRES_S_MAX = 7 * 86_400
_INLINE_BYTES_MAX = 256 << 10
# KEY/DAY/REGION/SERVICE/aws4_request. Everything after the key id is the credential scope.
_CREDENTIAL = re.compile(r"([^/]*)/(([0-9]{8})/[!-.0-~]{0,64}/([^/]{1,64})/aws4_request)")
_SERVICES = ("sqs", "sns", "sts")
_TIME = re.compile(r"[0-9]{8}T[0-9]{6}Z")
_TIME_FORMAT = "%Y%m%dT%H%M%SZ"


class HttpParts(NamedTuple):
    """Holds what a signature covers. `target` is the path and the query as they were sent."""

    method: str
    target: str
    headers: Mapping[str, str]  # Names are case-insensitive, and may be repeated in `items()`.
    body_sha256: str


class SignatureRefused(RequestRefused):
    """Rejects a signature without looking up its key. `code` is the error code of AWS."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__("UNAUTHENTICATED", message)
        self.code = code


class _SignatureFields(NamedTuple):
    credential: str
    signed_headers: str
    signature: str
    time: str
    expires: str | None  # Only a presigned URL has it.


async def digest(body: bytes) -> str:
    """Returns the SHA-256 of a body, using a thread if that would hold up the event loop."""
    if len(body) <= _INLINE_BYTES_MAX:
        return hashlib.sha256(body).hexdigest()
    return (await asyncio.to_thread(hashlib.sha256, body)).hexdigest()


def credentials_of(
    request: HttpParts, *, now_ms: int, ignores_foreign_keys: bool = False
) -> Credentials | None:
    """Returns the request's credentials, if it has any. Raises RequestRefused.

    A foreign key is one whose id does not have the form of this product's access keys.
    """
    path, _, query = request.target.partition("?")
    parameters = _parameters(query)
    header = request.headers.get("Authorization")
    if header is None:
        fields = _query_fields(dict(parameters))
        if fields is None:
            return None
        parameters = [pair for pair in parameters if pair[0] != b"X-Amz-Signature"]
    elif header.startswith(f"{ALGORITHM} "):
        fields = _header_fields(header, request.headers)
    elif header.isascii() and header.lower().startswith(("bearer ", "basic ")):
        return parse_authorization(header)
    else:
        raise _incomplete(f"the Authorization header must use the algorithm {ALGORITHM}")
    if ignores_foreign_keys and not is_access_key_id(fields.credential.partition("/")[0]):
        return None
    key_id, scope = _check_scope(fields)
    _check_time(fields, now_ms // 1000)
    canonical = (
        request.method,
        _canonical_path(path),
        _canonical_query(parameters),
        _canonical_headers(request.headers, fields.signed_headers),
        fields.signed_headers,
        request.body_sha256,
    )
    hashed = hashlib.sha256(_encode("\n".join(canonical))).hexdigest()
    text = f"{ALGORITHM}\n{fields.time}\n{scope}\n{hashed}"
    return SignedRequest(key_id, scope, text.encode(), _encode(fields.signature))


def error_of(refused: RequestRefused, context: RequestContext) -> SqsError | RequestRefused:
    """Returns the error with which AWS reports a failed authentication."""
    if refused.reason != "UNAUTHENTICATED":
        return refused
    if isinstance(refused, SignatureRefused):
        return SqsError(refused.code, refused.error.message)
    if isinstance(refused, WrongSignature):
        return SqsError("SignatureDoesNotMatch", refused.error.message)
    try:
        if context.credentials() is None and context.origin().certificate is None:
            text = "the request must be signed with an access key of this cluster"
            return SqsError("MissingAuthenticationToken", text)
    except RequestRefused:
        return SqsError("IncompleteSignature", refused.error.message)
    return SqsError("InvalidClientTokenId", refused.error.message)


def _header_fields(header: str, headers: Mapping[str, str]) -> _SignatureFields:
    parts = (part.strip().partition("=") for part in header[len(ALGORITHM) :].split(","))
    given = {name: value for name, _, value in parts}
    time = headers.get("X-Amz-Date") or _time_of_date(headers.get("Date", ""))
    try:
        return _SignatureFields(
            given["Credential"], given["SignedHeaders"], given["Signature"], time, None
        )
    except KeyError as missing:
        raise _incomplete(f"the Authorization header lacks the parameter {missing}") from None


def _query_fields(parameters: Mapping[bytes, bytes]) -> _SignatureFields | None:
    if b"X-Amz-Algorithm" not in parameters and b"X-Amz-Credential" not in parameters:
        return None

    def required(name: str) -> str:
        if (value := parameters.get(f"X-Amz-{name}".encode())) is None:
            raise _incomplete(f"the presigned URL lacks the parameter X-Amz-{name}")
        return value.decode(errors="replace")

    if required("Algorithm") != ALGORITHM:
        raise _incomplete(f"X-Amz-Algorithm must be {ALGORITHM}")
    names = ("Credential", "SignedHeaders", "Signature", "Date")
    credential, signed_headers, signature, time = map(required, names)
    expires = required("Expires") if b"X-Amz-Expires" in parameters else None
    return _SignatureFields(credential, signed_headers, signature, time, expires)


def _time_of_date(date: str) -> str:
    """Converts a Date header to the format of X-Amz-Date, which it may already have."""
    try:
        time = parsedate_to_datetime(date)
        return time.replace(tzinfo=time.tzinfo or UTC).astimezone(UTC).strftime(_TIME_FORMAT)
    except ValueError, OverflowError:
        return date


def _check_scope(fields: _SignatureFields) -> tuple[str, str]:
    """Returns the access key id and the credential scope. Any region is accepted."""
    match = _CREDENTIAL.fullmatch(fields.credential)
    if match is None:
        raise _incomplete("the credential must have the form KEY/YYYYMMDD/REGION/sqs/aws4_request")
    if not _TIME.fullmatch(fields.time):
        raise _incomplete("X-Amz-Date is required, in the form 20240131T235959Z")
    key_id, scope, day, service = match.groups()
    if service not in _SERVICES or day != fields.time[:8]:
        text = "the credential must be scoped to sqs, sns or sts, and to the day of X-Amz-Date"
        raise SignatureRefused("SignatureDoesNotMatch", text)
    return key_id, scope


def _check_time(fields: _SignatureFields, now_s: int) -> None:
    try:
        signed_at_s = datetime.fromisoformat(fields.time).timestamp()
    except ValueError:
        raise _incomplete("X-Amz-Date is not a valid time") from None
    valid_s = CLOCK_SKEW_S_MAX
    if fields.expires is not None:
        valid_s = int(fields.expires) if re.fullmatch(r"[0-9]{1,6}", fields.expires) else 0
        if not 1 <= valid_s <= EXPIRES_S_MAX:
            raise _incomplete(f"X-Amz-Expires must be 1 to {EXPIRES_S_MAX} seconds")
    if not signed_at_s - CLOCK_SKEW_S_MAX <= now_s <= signed_at_s + valid_s:
        now = datetime.fromtimestamp(now_s, UTC).strftime(_TIME_FORMAT)
        state = "has expired" if now_s > signed_at_s else "is not valid yet"
        text = f"the signature of {fields.time} {state}; the time on this node is {now}"
        raise SignatureRefused("RequestExpired", text)


def _parameters(query: str) -> list[tuple[bytes, bytes]]:
    pairs = (
        part.partition(b"=") for part in _encode(query).replace(b"+", b" ").split(b"&") if part
    )
    return [(unquote_to_bytes(name), unquote_to_bytes(value)) for name, _, value in pairs]


def _canonical_path(path: str) -> str:
    """Removes empty and relative segments, and encodes the path a second time, as SDKs do."""
    if path == "/":
        return path
    segments: list[str] = []
    for segment in path.split("/"):
        if segment == "..":
            del segments[-1:]
        elif segment not in ("", "."):
            segments.append(segment)
    end = "/" if segments and path.endswith("/") else ""
    return quote(_encode(f"/{'/'.join(segments)}{end}"))


def _canonical_query(parameters: Iterable[tuple[bytes, bytes]]) -> str:
    encoded = sorted((quote(name, safe=""), quote(value, safe="")) for name, value in parameters)
    return "&".join(f"{name}={value}" for name, value in encoded)


def _canonical_headers(headers: Mapping[str, str], signed_headers: str) -> str:
    values: dict[str, list[str]] = {name: [] for name in signed_headers.split(";")}
    # An unsigned X-Amz-Target would let a captured request be replayed as another operation.
    for name in ("host", "x-amz-target"):
        if name in headers and name not in values:
            raise _incomplete(f"the header {name} must be signed")
    for name, value in headers.items():
        if (same_name := values.get(name.lower())) is not None:
            same_name.append(" ".join(value.split()))
    return "".join(f"{name}:{','.join(parts)}\n" for name, parts in values.items())


def _encode(text: str) -> bytes:
    """Restores the bytes that the HTTP parser decoded, even if they were not UTF-8."""
    return text.encode(errors="surrogateescape")


def _incomplete(message: str) -> SignatureRefused:
    return SignatureRefused("IncompleteSignature", message)
