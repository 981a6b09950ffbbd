"""Caches the pieces of remote objects for all partitions of a node, and fetches them.

A *piece* holds either the index rows or the commands of one block of an object. A *span* is a
series of adjacent pieces, which one request reads.

Reads are synchronous: they find a piece here or raise NotCached. A piece is fetched once, however
many readers wait for it. Fetches in progress count toward the size limit, and may take half of it.

A piece passes through these states:

    requested   Its task is in `_fetches`, and waits for room.
    fetching    The store is being read.
    cached      It is in the LRU list of its kind. Commands also count as *unread* until their first
                use, which keeps prefetching from evicting its own results.
    evicted     `_referenced` still finds it for as long as any reader holds it.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from weakref import WeakValueDictionary

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.store.objects.store import StoreFailed
from node.store.tiering.errors import NotCached, RemoteDamaged, RemoteFailure, RemoteUnavailable
from node.store.tiering.remote import RemoteStore
from node.store.tiering.segment import Piece, PieceRef, described

_PIECE_OVERHEAD_BYTES = 600
# So many pieces stay whatever their size, because one read may need several at the same time.
_ROWS_KEPT_MIN = 32
_COMMANDS_KEPT_MIN = 2
_ROWS_PER_REQUEST_BYTES = 256 << 10
_REQUEST_BYTES_MAX = 4 << 20
_AHEAD_BYTES_MAX = 12 << 20  # per reader

_Key = tuple[bytes, int]  # PieceRef.key: the segment's key and the piece's number
_Results = dict[_Key, Piece | RemoteFailure]


class _LruList:
    """An LRU list of pieces. The cache does not shrink it below `kept_min` pieces."""

    def __init__(self, kept_min: int) -> None:
        self.pieces: OrderedDict[_Key, Piece] = OrderedDict()
        self.bytes = 0
        self.kept_min = kept_min

    def use(self, key: _Key, piece: Piece) -> None:
        if key in self.pieces:
            self.pieces.move_to_end(key)
        else:
            self.pieces[key] = piece
            self.bytes += piece.size + _PIECE_OVERHEAD_BYTES

    def evict(self) -> _Key:
        key, piece = self.pieces.popitem(last=False)
        self.bytes -= piece.size + _PIECE_OVERHEAD_BYTES
        return key


class RemoteCache:
    """Serves pieces from memory. `store` is None on a node without a remote store.

    `on_fetch` is called for each piece that was requested, with the failure if any. `check_store`
    is awaited when an object is absent, and raises StoreFailed if the whole store is to blame.
    """

    def __init__(self, store: RemoteStore | None, tasks: TaskGroup, *, bytes_max: int) -> None:
        self.on_fetch: Callable[[PieceRef, RemoteFailure | None], None] = lambda _ref, _failure: (
            None
        )
        self.check_store: Callable[[], Awaitable[object]] | None = None
        self.requests = 0
        self.fetched_bytes = 0
        self.failures = 0
        self.ahead_bytes = min(_AHEAD_BYTES_MAX, bytes_max // 4)  # how far a reader may prefetch
        self._store = store
        self._tasks = tasks
        self._bytes_max = bytes_max
        self._rows = _LruList(_ROWS_KEPT_MIN)
        self._commands = _LruList(_COMMANDS_KEPT_MIN)
        # All pieces in memory, including evicted ones that a reader still refers to.
        self._referenced: WeakValueDictionary[_Key, Piece] = WeakValueDictionary()
        self._fetches: dict[_Key, asyncio.Task[_Results]] = {}
        self._requested_bytes = 0  # of all fetches, including those that wait for room
        self._fetching_bytes = 0  # of the fetches that have been given room
        self._admission = asyncio.Lock()  # Fetches get room in the order of their arrival.
        self._fetch_ended = asyncio.Event()
        self._unread: dict[_Key, int] = {}  # the sizes of fetched pieces that nobody has read
        self._unread_bytes = 0
        self._is_down = False  # whether the last fetch found the store unavailable

    @property
    def cached_bytes(self) -> int:
        return self._rows.bytes + self._commands.bytes

    def peek(self, ref: PieceRef) -> Piece | None:
        """Returns a piece if it is in memory."""
        key = ref.key
        if (piece := self._referenced.get(key)) is not None:
            (self._rows if ref.is_rows else self._commands).use(key, piece)
            self._unread_bytes -= self._unread.pop(key, 0)
        return piece

    def get(self, ref: PieceRef) -> Piece:
        """Returns a piece from memory, or raises a NotCached that can fetch it."""
        if (piece := self.peek(ref)) is None:
            text = f"{described(ref)} has yet to be fetched"
            start = partial(self.request, ref)
            load = partial(self._load, ref)
            raise NotCached(text, start, load, is_store_down=self._is_down)
        return piece

    def prefetch(self, refs: Iterable[PieceRef]) -> None:
        """Starts to fetch those of the pieces that fit beside what other readers wait for."""
        if self._store is None or self._is_down:
            return
        room = self._bytes_max // 2 - self._requested_bytes - self._unread_bytes
        spans: list[list[PieceRef]] = []
        for ref in refs:
            if self.has(ref):
                continue
            room -= ref.size
            if room < 0:
                break
            if spans and _continues(spans[-1], ref, _REQUEST_BYTES_MAX):
                spans[-1].append(ref)
            else:
                spans.append([ref])
        for span in spans:
            self._start(span)

    def has(self, ref: PieceRef) -> bool:
        """Returns whether a piece is in memory or is being fetched."""
        return ref.key in self._fetches or ref.key in self._referenced

    def clear(self) -> None:
        self._rows = _LruList(_ROWS_KEPT_MIN)
        self._commands = _LruList(_COMMANDS_KEPT_MIN)
        self._unread = {}
        self._unread_bytes = 0

    async def _load(self, ref: PieceRef) -> Piece:
        """Waits for a piece, and fetches it if necessary. Raises RemoteFailure."""
        if (piece := self.peek(ref)) is not None:
            return piece
        self.request(ref)
        if (fetch := self._fetches.get(ref.key)) is not None:
            await asyncio.wait([fetch])
        if fetch is None or fetch.cancelled():
            raise RemoteUnavailable("the node is stopping")
        result = fetch.result()[ref.key]
        if isinstance(result, RemoteFailure):
            raise type(result)(*result.args)  # Each waiter needs its own traceback.
        self.peek(ref)  # This caches it again if other fetches have evicted it already.
        self._make_room()
        return result

    def request(self, ref: PieceRef) -> None:
        """Starts to fetch a piece. Rows are small, so those of the next blocks come with it."""
        if self.has(ref):
            return
        span = [ref]
        bytes_max = min(_ROWS_PER_REQUEST_BYTES, self.ahead_bytes)
        later_blocks = range(ref.block + 1, len(ref.segment.blocks)) if ref.is_rows else ()
        for block in later_blocks:
            following = ref._replace(block=block)
            if self.has(following) or not _continues(span, following, bytes_max):
                break
            span.append(following)
        self._start(span)

    def _start(self, span: Sequence[PieceRef]) -> None:
        size = sum(ref.size for ref in span)
        try:
            task = self._tasks.start(self._fetch(span, size), name="remote read")
        except TaskGroupClosing:
            return
        self._requested_bytes += size
        self._fetches.update((ref.key, task) for ref in span)

    async def _fetch(self, span: Sequence[PieceRef], size: int) -> _Results:
        try:
            await self._wait_for_room(size)
            self._fetching_bytes += size
            try:
                self._make_room()
                results = await self._read(span, size)
            finally:
                self._fetching_bytes -= size
                self._fetch_ended.set()
        finally:
            self._requested_bytes -= size
            for ref in span:
                del self._fetches[ref.key]
        self._keep(span, results)
        return results

    async def _wait_for_room(self, size: int) -> None:
        """Waits until the fetch fits in half of the cache beside the others, or is the only one."""
        async with self._admission:
            while self._fetching_bytes and self._fetching_bytes + size > self._bytes_max // 2:
                self._fetch_ended.clear()
                await self._fetch_ended.wait()

    async def _read(self, span: Sequence[PieceRef], size: int) -> _Results:
        """Reads a span with one request, and returns each of its pieces or the reason it failed."""
        first = span[0]
        results = _Results()
        if self._store is None:
            text = "the records are in a remote store, and this node has no remote_store setting"
            return {ref.key: RemoteUnavailable(text) for ref in span}
        self.requests += 1
        try:
            data = await self._store.get(first.segment.name, first.position, size)
            if data is None and self.check_store is not None:
                await self.check_store()
        except StoreFailed as error:
            return {ref.key: RemoteUnavailable(f"the remote store failed: {error}") for ref in span}
        if data is None:
            return {ref.key: RemoteDamaged(f"{described(ref)} is missing") for ref in span}
        self.fetched_bytes += len(data)
        rest = memoryview(data)
        for ref in span:
            try:
                results[ref.key] = Piece(ref, rest[: ref.size])
            except RemoteDamaged as error:
                results[ref.key] = RemoteDamaged(*error.args)  # without the data in its traceback
            rest = rest[ref.size :]
        return results

    def _keep(self, span: Sequence[PieceRef], results: _Results) -> None:
        """Caches the pieces of a finished fetch, and reports its failures."""
        failure = None
        for ref in span:
            result = results[ref.key]
            if isinstance(result, RemoteFailure):
                failure = result
                self.on_fetch(ref, failure)
                continue
            self.on_fetch(ref, None)
            self._referenced[ref.key] = result
            (self._rows if ref.is_rows else self._commands).use(ref.key, result)
            if not ref.is_rows:
                self._unread_bytes += result.size - self._unread.get(ref.key, 0)
                self._unread[ref.key] = result.size
        self._make_room()
        self._is_down = isinstance(failure, RemoteUnavailable)
        if failure is not None:
            self.failures += 1

    def _make_room(self) -> None:
        """Evicts pieces down to the limit. Rows may keep a quarter of it, as a search needs
        many."""
        rows = self._rows
        commands = self._commands
        while rows.bytes + commands.bytes + self._fetching_bytes > self._bytes_max:
            if len(rows.pieces) > rows.kept_min and rows.bytes > self._bytes_max // 4:
                rows.evict()
            elif len(commands.pieces) > commands.kept_min:
                evicted_key = commands.evict()
                self._unread_bytes -= self._unread.pop(evicted_key, 0)
            else:
                return


def _continues(span: Sequence[PieceRef], ref: PieceRef, bytes_max: int) -> bool:
    """Returns whether `ref` directly follows `span`, and one request of `bytes_max` can read
    both."""
    segment_key, number = span[-1].key
    # Commands and rows are numbered alternately.
    is_adjacent = ref.key == (segment_key, number + 2)
    return is_adjacent and ref.size + sum(piece.size for piece in span) <= bytes_max
