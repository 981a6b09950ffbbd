"""Counts how often the broker's code copies a large body, whatever a call's speed.

A copy is an allocation of about the body's size between two events of the profiler. That includes
every Python object, and thus whatever is read from a protobuf message. It leaves out the memory of
the protobuf library itself, and what a simulation replaces: sockets, frames, gRPC and RocksDB.
"""

import sys
import tracemalloc
from collections import Counter
from contextlib import contextmanager

from tests.simulation.message_cost.meter import SOURCES


@contextmanager
def counting_copies(body_bytes):
    """Yields the copies by the qualified name of the function that makes them."""
    copies = Counter()
    before = 0

    def note(frame, event, _argument):
        nonlocal before
        _, peak = tracemalloc.get_traced_memory()
        count = round((peak - before) / body_bytes)
        running = frame.f_back if event == "call" else frame
        if count and running is not None and running.f_code.co_filename.startswith(SOURCES):
            copies[running.f_code.co_qualname] += count
        tracemalloc.reset_peak()
        before, _ = tracemalloc.get_traced_memory()

    tracemalloc.start()
    sys.setprofile(note)
    try:
        yield copies
    finally:
        sys.setprofile(None)
        tracemalloc.stop()
