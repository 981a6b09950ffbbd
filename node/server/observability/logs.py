"""Writes one line per event to standard error, as JSON or text.

Messages of the standard `logging` module pass through the same processors. Every line has the time,
level, logger and node id. Bodies and secrets are never written: bytes are replaced by their length,
and fields with secret-like names by `***`. A thread does the writing; see log_buffer.py.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TextIO

import structlog
from structlog.typing import EventDict, Processor, WrappedLogger

from cluster.interfaces import StorageError
from cluster.worker_names import name_workers
from node.base.log_buffer import BufferedText, LogBuffer, write_all

_SECRET_WORDS = ("password", "secret", "token", "authorization", "credential", "private_key")
_TEXT_LENGTH_MAX = 2_000
_STANDARD_ERROR = 2
# This limits messages that differ only in their arguments. A line takes 60 us, and the elections of
# 10,000 partitions would each write one.
LIKE_LINES_MAX = 100
LIKE_LINES_S = 10


def configure(
    *,
    node_id: int,
    log_format: str,
    log_level: str,
    stream: TextIO | None = None,
    worker: int | None = None,
) -> None:
    """Configures logging for the whole process, replacing any earlier configuration."""
    shared: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
        _node_id_adder(node_id, worker),
        structlog.processors.StackInfoRenderer(),
    ]
    if log_format == "json":
        # A traceback is one string in the line, so that a line stays one event.
        last: list[Processor] = [
            structlog.processors.format_exc_info,
            _without_bodies,
            structlog.processors.JSONRenderer(default=str),
        ]
    else:
        last = [
            _without_bodies,
            structlog.dev.ConsoleRenderer(
                colors=False,
                # The default formatter prints local variables, which may hold bodies.
                exception_formatter=structlog.dev.plain_traceback,
            ),
        ]
    handler = logging.StreamHandler(stream) if stream else _buffer_standard_error()
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[*shared, structlog.stdlib.ExtraAdder(), _with_worker_names],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *last],
        )
    )
    handler.addFilter(_BurstFilter())
    root = logging.getLogger()
    for old in list(root.handlers):
        root.removeHandler(old)
    root.addHandler(handler)
    root.setLevel(log_level.upper())
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            *shared,
            structlog.stdlib.PositionalArgumentsFormatter(),
            _with_worker_names,
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=False,
    )


def _buffer_standard_error() -> LogBuffer:
    """Returns the handler, whose buffer also takes all else that Python writes to the stream."""
    buffer = LogBuffer(partial(write_all, _STANDARD_ERROR))
    sys.stderr = BufferedText(buffer)
    return buffer


def name_groups(place_of: Callable[[int], tuple[str, int] | None]) -> None:
    """From now on, lines about a Raft group (`group %d: …`) have its topic and partition too."""
    for handler in logging.getLogger().handlers:
        # A node that restarts within its process has closed the catalog of the earlier filter.
        handler.filters = [one for one in handler.filters if not isinstance(one, _PlaceFilter)]
        handler.addFilter(_PlaceFilter(place_of))


class _PlaceFilter(logging.Filter):
    def __init__(self, place_of: Callable[[int], tuple[str, int] | None]) -> None:
        super().__init__()
        self._place_of = place_of

    def filter(self, record: logging.LogRecord) -> bool:
        if isinstance(record.args, tuple) and str(record.msg).startswith("group %d"):
            with suppress(StorageError):  # The line may report that very failure.
                if place := self._place_of(record.args[0]):  # type: ignore[arg-type]
                    record.topic, record.partition = place
        return True


class _BurstFilter(logging.Filter):
    """Lets at most LIKE_LINES_MAX lines of a kind pass in LIKE_LINES_S seconds. Warnings and errors
    always pass."""

    def __init__(self) -> None:
        super().__init__()
        self._seen: dict[str, tuple[float, int]] = {}  # the start of the period, and a count

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno > logging.INFO or not record.args:
            return True
        since, count = self._seen.get(record.msg, (record.created, 0))
        if not 0 <= record.created - since < LIKE_LINES_S:
            since = record.created
            count = 0
        self._seen[record.msg] = since, count + 1
        if count + 1 == LIKE_LINES_MAX:
            record.msg += f" (others like this are left out until {LIKE_LINES_S} s have passed)"
        return count < LIKE_LINES_MAX


def _node_id_adder(node_id: int, worker: int | None) -> Processor:
    def add(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
        event["node_id"] = node_id
        if worker is not None:
            event["worker"] = worker
        return event

    return add


def _with_worker_names(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    text = event.get("event")
    if isinstance(text, str):
        event["event"] = name_workers(text)
    return event


def _without_bodies(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    for key, value in event.items():
        if any(word in key.lower() for word in _SECRET_WORDS):
            event[key] = "***"
        elif isinstance(value, bytes | bytearray | memoryview):
            event[key] = f"<{len(value)} bytes>"
        elif isinstance(value, str) and len(value) > _TEXT_LENGTH_MAX and key != "exception":
            event[key] = f"{value[:_TEXT_LENGTH_MAX]}… ({len(value)} characters)"
    return event
