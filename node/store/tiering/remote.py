"""Gives the event loop access to the object store that holds offloaded records."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Protocol

from node.store.objects.store import ObjectStore, StoredFile, StoreFailed

READ_THREADS = 8
UPLOAD_THREADS = 4
UPKEEP_THREADS = 4
READ_TIMEOUT_S = 20.0
UPLOAD_TIMEOUT_S = 120.0
UPKEEP_TIMEOUT_S = 300.0
_IDLE_THREAD_S = 30.0


class RemoteStore(Protocol):
    """Offers the methods of ObjectStore as coroutines. Each ends within a bounded time, can be
    cancelled, and raises only StoreFailed. A put or delete that failed or was cancelled may still
    take effect at any later time."""

    location: str

    async def put(self, name: str, data: bytes) -> None: ...

    async def get(self, name: str, start: int = 0, length: int | None = None) -> bytes | None:
        """Returns None if there is no such object, and fewer bytes if it ends earlier."""

    async def files(self, folder: str) -> dict[str, StoredFile]: ...

    async def folders(self, folder: str) -> list[str]: ...

    async def delete(self, name: str) -> None: ...


class ThreadedStore:
    """Implements RemoteStore. Reads, uploads and upkeep have separate threads, so that none of them
    waits for another. The first request opens the store, so a node starts while it is down."""

    def __init__(self, location: str, open_store: Callable[[], ObjectStore]) -> None:
        self.location = location
        self._open_store = open_store
        self._opening = threading.Lock()
        self._store: ObjectStore | None = None
        self._reads = _Threads("remote-read", READ_THREADS, READ_TIMEOUT_S)
        self._uploads = _Threads("remote-upload", UPLOAD_THREADS, UPLOAD_TIMEOUT_S)
        self._upkeep = _Threads("remote-upkeep", UPKEEP_THREADS, UPKEEP_TIMEOUT_S)

    async def put(self, name: str, data: bytes) -> None:
        await self._call(self._uploads, lambda store: store.put(name, data))

    async def get(self, name: str, start: int = 0, length: int | None = None) -> bytes | None:
        return await self._call(self._reads, lambda store: store.get(name, start, length))

    async def files(self, folder: str) -> dict[str, StoredFile]:
        return await self._call(self._upkeep, lambda store: store.files(folder))

    async def folders(self, folder: str) -> list[str]:
        return await self._call(self._upkeep, lambda store: store.folders(folder))

    async def delete(self, name: str) -> None:
        await self._call(self._upkeep, lambda store: store.delete(name))

    async def _call[T](self, threads: _Threads, request: Callable[[ObjectStore], T]) -> T:
        try:
            return await threads.run(lambda: request(self._opened()))
        except StoreFailed:
            raise
        except TimeoutError:
            raise StoreFailed(f"{self.location}: no answer in {threads.timeout_s:g} s") from None
        except Exception as error:  # No answer of a store may stop the node.
            raise StoreFailed(f"{self.location}: {error!r}") from error

    def _opened(self) -> ObjectStore:
        with self._opening:
            if self._store is None:
                self._store = self._open_store()
            return self._store


class _Threads:
    """Runs blocking calls on a bounded number of threads, which end when they are idle.

    A ThreadPoolExecutor would join its threads at exit, and would keep the data of abandoned calls
    until a thread is free. With a store that hangs, neither ever happens.
    """

    def __init__(self, name: str, count_max: int, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._name = name
        self._count_max = count_max
        self._changed = threading.Condition()
        self._waiting: dict[Future[Any], Callable[[], Any]] = {}  # in the order of arrival
        self._count = 0
        self._idle = 0

    async def run[T](self, call: Callable[[], T]) -> T:
        """Raises TimeoutError. A call that has begun then continues in its thread."""
        future: Future[T] = Future()
        try:
            with self._changed:
                self._waiting[future] = call
                if len(self._waiting) > self._idle and self._count < self._count_max:
                    threading.Thread(target=self._work, name=self._name, daemon=True).start()
                    self._count += 1
                self._changed.notify()
            async with asyncio.timeout(self.timeout_s):
                return await asyncio.wrap_future(future)
        finally:
            with self._changed:
                self._waiting.pop(future, None)

    def _work(self) -> None:
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        with self._changed:
            self._idle += 1
            while not self._waiting and self._changed.wait(_IDLE_THREAD_S):
                pass  # Another thread may have taken the call.
            self._idle -= 1
            if not self._waiting:
                self._count -= 1
                return False
            future = next(iter(self._waiting))
            call = self._waiting.pop(future)
        if future.set_running_or_notify_cancel():
            with suppress(RuntimeError):  # The event loop has been closed.
                try:
                    result = call()
                except Exception as error:
                    future.set_exception(error)
                else:
                    future.set_result(result)
        return True
