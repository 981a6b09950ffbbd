"""Writes the audit log: administrative changes, denials and failed authentications."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from itertools import islice
from logging.handlers import WatchedFileHandler
from pathlib import Path

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from cluster.api import TokenBucket
from node.api.auth.access_keys import without_access_keys
from node.api.auth.permissions import AuthMethod, Principal
from node.api.auth.tokens import without_tokens
from node.base.encryption.keys import Keyring
from node.base.encryption.lines import seal_line
from node.base.private_files import make_log_private
from node.base.rpc.errors import RequestRefused

logger = logging.getLogger("audit")
logger.setLevel(logging.INFO)  # Audit entries do not depend on `log_level`.

DENIALS_PER_S = 100
DENIALS_BURST = 1_000
_TEXT_LENGTH_MAX = 1_000
_ITEMS_MAX = 100
# The address of a mirror's source is refused if it has a login, but only after it is audited.
_LOGIN_IN_ADDRESS = re.compile(r"[@?]")


class AuditLog:
    """Appends one JSON object per event to a file, or else to the node's log.

    Anyone can cause denials, so their rate is limited. The next entry counts the omitted ones.
    `keyring` returns the present keys of an encrypted node, which then encrypts the file's lines.
    """

    def __init__(
        self, path: Path | None, node_id: int, keyring: Callable[[], Keyring] | None = None
    ) -> None:
        self._keyring = keyring
        self._node_id = node_id
        if path is not None:
            make_log_private(path)
        # This handler reopens the file after logrotate has moved it.
        self._file = WatchedFileHandler(path, encoding="utf-8", delay=True) if path else None
        self._denials = TokenBucket(DENIALS_PER_S, DENIALS_BURST)
        self._omitted = 0

    def change(
        self,
        operation: str,
        principal: Principal,
        host: str,
        request: Message,
        outcome: str,
        *,
        created: str = "",
    ) -> None:
        """Records one stage of an administrative change. `created` is the id of a new token."""
        result = {"created": created} if created else {}
        self._write(
            operation, principal, host, outcome=outcome, request=_redacted(request), **result
        )

    def denial(self, operation: str, principal: Principal, host: str, why: RequestRefused) -> None:
        if self._denials.wait_s(1):
            self._omitted += 1
            return
        self._denials.take(1)
        self._write(operation, principal, host, outcome=why.reason, detail=why.error.message)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def _write(self, operation: str, principal: Principal, host: str, **details: object) -> None:
        entry = {
            "operation": operation,
            "principal": principal.name,
            "method": principal.method.value,
            "host": host,
            **details,
        }
        if principal.display_name:
            entry["display_name"] = principal.display_name
        if principal.method in (AuthMethod.TOKEN, AuthMethod.ACCESS_KEY):
            entry["credential"] = principal.proof
        if self._omitted:
            entry["omitted_denials"], self._omitted = self._omitted, 0
        if self._file is not None:
            time = datetime.now(UTC).isoformat()
            line = json.dumps({"time": time, "node_id": self._node_id, **entry})
            if self._keyring is not None:
                line = seal_line(line, self._keyring())
            try:
                self._file.handle(logging.makeLogRecord({"msg": line}))
                return
            except OSError as error:
                logger.error("cannot write to audit_file: %s", error)
        logger.info("audit", extra={"audit": entry})


def _redacted(message: Message) -> dict[str, object]:
    """Returns the fields of a request, bounded in size and without secrets or record data."""
    return {field.name: _shown(field, value) for field, value in message.ListFields()}


def _shown(field: FieldDescriptor, value: object) -> object:
    if field.GetOptions().debug_redact or isinstance(value, bytes):
        return "***"
    if isinstance(value, Message):
        return _redacted(value)
    if isinstance(value, str):
        if field.full_name == "quorumq.v1.MirrorConfig.source":
            value = "***" if _LOGIN_IN_ADDRESS.search(value) else value
        return without_access_keys(without_tokens(value[:_TEXT_LENGTH_MAX]))
    if isinstance(value, Iterable):
        return [_shown(field, item) for item in islice(value, _ITEMS_MAX)]
    if field.enum_type and isinstance(value, int) and value in field.enum_type.values_by_number:
        return field.enum_type.values_by_number[value].name
    return value
