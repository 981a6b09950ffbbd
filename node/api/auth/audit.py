"""Writes the audit log: administrative changes, denials and failed authentications.

Entries pass through a buffer (log_buffer.py), and none is lost unnoticed. A change waits until its
entry is written. If the log has stalled, the change proceeds once a file in the data directory
records that entries are waiting. A node that finds this *mark* when it starts reports the gap.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import islice
from pathlib import Path

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from cluster.api import TokenBucket
from cluster.tasks import TaskGroup
from node.api.auth.access_keys import without_access_keys
from node.api.auth.audit_file import AuditFile
from node.api.auth.permissions import ANONYMOUS, AuthMethod, Principal
from node.api.auth.tokens import without_tokens
from node.base.background.timing import poll_until
from node.base.encryption.keys import Keyring
from node.base.encryption.lines import seal_line
from node.base.log_buffer import AUDIT, BYTES_MAX, LogBuffer, process_buffer
from node.base.private_files import make_log_private
from node.base.rpc.errors import RequestRefused, throttled

logger = logging.getLogger(AUDIT)
logger.setLevel(logging.INFO)  # Audit entries do not depend on `log_level`.

DENIALS_PER_S = 100
DENIALS_BURST = 1_000
_TEXT_LENGTH_MAX = 1_000
_ITEMS_MAX = 100
_STALLED_AFTER_S = 0.2
_MARK_S_MAX = 1.0  # The data directory may hang too.
_WARNING_AFTER_S = 5.0
_RETRY_S = 1.0
# The address of a mirror's source is refused if it has a login, but only after it is audited.
_LOGIN_IN_ADDRESS = re.compile(r"[@?]")


class AuditLog:
    """Appends one JSON object per event to a file, or else to the node's log.

    Anyone can cause denials, so their rate and their share of the buffer are limited. The next
    entry counts the omitted ones.

    `keyring` returns the present keys of an encrypted node, which then encrypts the file's lines.
    With the path of a `mark`, `mark_stalls` must run. Without one, the caller writes the file.
    """

    def __init__(
        self,
        path: Path | None,
        node_id: int,
        keyring: Callable[[], Keyring] | None = None,
        *,
        mark: Path | None = None,
    ) -> None:
        self._keyring = keyring
        self._node_id = node_id
        if path is not None:
            make_log_private(path)
        self._file = AuditFile(path) if path else None
        self._file_buffer = LogBuffer(self._file.write) if self._file and mark else None
        self._log_buffer = process_buffer() if mark else None
        # An entry that the file refuses goes on to the node's log, so the order matters.
        self._buffers = [one for one in (self._file_buffer, self._log_buffer) if one is not None]
        self._mark = mark
        self._has_new_entries = asyncio.Event()
        self._is_marked = asyncio.Event()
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
        if self._denials.wait_s(1) or self._waiting_bytes() >= BYTES_MAX // 2:
            self._omitted += 1
            return
        self._denials.take(1)
        self._write(operation, principal, host, outcome=why.reason, detail=why.error.message)

    def require_room(self) -> None:
        """Raises RequestRefused if too many entries are waiting for another change to begin."""
        if self._waiting_bytes() >= BYTES_MAX:
            text = "this node cannot write its audit log, and takes no changes until it can"
            raise throttled(text, _RETRY_S)

    async def written(self) -> None:
        """Returns when the entries so far are written, or the mark says that they may be lost."""
        if self._is_marked.is_set() or not self._waiting_bytes():
            return
        async with TaskGroup("audit") as tasks:
            ends = [
                tasks.start(self._drained(), name="written"),
                tasks.start(self._is_marked.wait(), name="marked"),
            ]
            await asyncio.wait(ends, timeout=_MARK_S_MAX, return_when=asyncio.FIRST_COMPLETED)
            tasks.cancel()

    async def mark_stalls(self) -> None:
        """Keeps the mark in place while entries wait for a stalled log."""
        assert self._mark is not None
        with suppress(OSError):
            self._report_gap((await asyncio.to_thread(self._mark.stat)).st_mtime)
            await self._unmark_when_written(self._mark)
        while True:
            await self._has_new_entries.wait()
            self._has_new_entries.clear()
            try:
                async with asyncio.timeout(_STALLED_AFTER_S):
                    await self._drained()
            except TimeoutError:
                with suppress(OSError):  # The node's warning still tells of the stall.
                    await asyncio.to_thread(self._mark.touch)
                await self._unmark_when_written(self._mark)

    def warnings(self) -> Iterator[str]:
        for name, buffer in (("its log", self._log_buffer), ("audit_file", self._file_buffer)):
            if buffer is not None and (blocked_s := buffer.blocked_s) >= _WARNING_AFTER_S:
                text = f"{name} has taken no output for {blocked_s:.0f} s"
                loss = ", and the audit entries that wait for it are lost if the node stops"
                yield text + (loss if buffer.waiting_bytes(AUDIT) else "")

    def close(self) -> None:
        if self._file is None:
            return
        if self._file_buffer is None:
            self._file.close()
        else:
            self._file_buffer.finish(then=self._file.close)

    def _waiting_bytes(self) -> int:
        return sum(buffer.waiting_bytes(AUDIT) for buffer in self._buffers)

    async def _drained(self) -> None:
        for buffer in self._buffers:
            if buffer.waiting_bytes(AUDIT):
                await asyncio.wrap_future(buffer.written())

    async def _unmark_when_written(self, mark: Path) -> None:
        self._is_marked.set()
        await poll_until(lambda: not self._waiting_bytes(), _STALLED_AFTER_S)
        self._is_marked.clear()
        with suppress(OSError):
            await asyncio.to_thread(mark.unlink)

    def _report_gap(self, marked_at: float) -> None:
        since = datetime.fromtimestamp(marked_at - _MARK_S_MAX, UTC).isoformat()
        detail = f"the node ended while its log had stalled; entries since {since} may be missing"
        self._write("AuditGap", ANONYMOUS, "", outcome="OUTCOME_UNKNOWN", detail=detail)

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
        self._has_new_entries.set()
        if self._file is None:
            _log(entry)
            return
        time = datetime.now(UTC).isoformat()
        line = json.dumps({"time": time, "node_id": self._node_id, **entry})
        if self._keyring is not None:
            line = seal_line(line, self._keyring())
        if self._file_buffer is None:
            self._file.write(f"{line}\n".encode())
        else:
            self._file_buffer.add(f"{line}\n", AUDIT, if_failed=partial(_log_instead, entry))


def _log(entry: dict[str, object]) -> None:
    logger.info("audit", extra={"audit": entry})


def _log_instead(entry: dict[str, object], error: OSError) -> None:
    logger.error("cannot write to audit_file: %s", error)
    _log(entry)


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
