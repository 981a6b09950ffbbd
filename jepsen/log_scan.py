"""Finds the exceptions in a node's log that are defects. Tests and benchmarks use it too."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

# An event starts with a brace or its level. Other lines continue it, or come from the interpreter.
_NEXT_EVENT = re.compile(r"\n(?=\{|\[[a-z]+ *\] )")
_TRACEBACK = re.compile(r"^[ +]*(Exception Group )?Traceback \(most recent call last\):", re.M)
_CHAINED = re.compile(r"^(?:During handling of the above|The above exception was the direct)", re.M)
# A node logs these when its disk or its data fails, which is no defect of its code.
_STORAGE_FAILURE = re.compile(r"^[\w.]+\.(StorageError|LostDurableData|Corrupt[A-Z]\w+): ", re.M)


def unexpected_exceptions(log: str) -> list[str]:
    """Returns the tracebacks of a log in either format, except those of storage failures."""
    return [text for text in _tracebacks(log) if not is_storage_failure(text)]


def exceptions_in_file(path: Path) -> list[str]:
    found = unexpected_exceptions(path.read_text(encoding="utf-8", errors="replace"))
    return [f"{path.name}: {text}" for text in found]


def is_storage_failure(traceback: str) -> bool:
    """Judges a chain of exceptions by its last one, so a bug in a handler is not excused."""
    return _STORAGE_FAILURE.search(_CHAINED.split(traceback)[-1]) is not None


def _tracebacks(log: str) -> Iterator[str]:
    for event in _NEXT_EVENT.split(log):
        if "Traceback" not in event:
            continue
        first, _, rest = event.partition("\n")
        try:
            fields = json.loads(first)
        except ValueError:
            fields, rest = {}, event
        if "exception" in fields:
            yield f"{fields.get('event')}\n{fields['exception']}"
        if _TRACEBACK.search(rest):
            yield rest
