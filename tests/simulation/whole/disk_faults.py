"""Makes the disk of a machine, with all its workers, sick for the length of a `with` block."""

from contextlib import contextmanager


@contextmanager
def hanging_flushes(_cluster, machine):
    engines = [worker.engine for worker in machine.workers]
    for engine in engines:
        engine.hang()
    try:
        yield
    finally:
        for engine in engines:
            engine.recover()


@contextmanager
def blocked_writes(cluster, machine):
    """Blocks the engine's threads, so that its memtables fill up as well."""
    engines = [worker.engine for worker in machine.workers]
    with hanging_flushes(cluster, machine):
        for engine in engines:
            engine.pressure = 1.0
        yield
        for engine in engines:
            engine.pressure = 0.0


@contextmanager
def blocked_event_loop(cluster, machine):
    """Stands for a write that blocks the event loop, and for any other frozen process.

    All nodes share one loop here, so the machine only stores nothing and is silent to its peers.
    """
    sick_ids = [worker.node_id for worker in machine.workers]
    with hanging_flushes(cluster, machine):
        cluster.network.partition(sick_ids, [n for n in cluster.nodes if n not in sick_ids])
        yield
        cluster.network.heal()


@contextmanager
def slow_flushes(_cluster, machine, delay_s=0.2):
    engines = [worker.engine for worker in machine.workers]
    for engine in engines:
        engine.slower_s = delay_s
    yield
    for engine in engines:
        engine.recover()


FAULTS = (hanging_flushes, blocked_writes, blocked_event_loop, slow_flushes)
