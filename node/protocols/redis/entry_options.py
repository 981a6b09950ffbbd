"""Parses the arguments of XADD and XTRIM, which share most of their options.

    XTRIM key MAXLEN|MINID [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED]
    XADD key [NOMKSTREAM] [IDMP producer message | IDMPAUTO producer] [XTRIM's options] id fields

IDMP makes an XADD idempotent under the given ids. IDMPAUTO uses the fields as the message's id.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from heapq import merge
from itertools import islice
from typing import NamedTuple

from node.api.redis_streams.entries import (
    BLOCK_OFFSETS,
    DIGEST_BYTES,
    IdMode,
    NewEntry,
    RefPolicy,
    TrimRule,
    pack_id,
)
from node.base.work.steps import Steps, slices
from node.protocols.redis.entry_fields import ESCAPED_BYTES_MAX, fitting_record, record_of
from node.protocols.redis.entry_ids import parse_id
from node.protocols.redis.handlers import SYNTAX, CommandError, check_options, parse_integer

POLICIES = {b"keepref": RefPolicy.KEEP, b"delref": RefPolicy.DROP, b"acked": RefPolicy.ACKED}

_DEFAULT_LIMIT = 100 * BLOCK_OFFSETS
_SMALL_ARGUMENTS_MAX = 2_048
_SMALL_BYTES_MAX = 1 << 20
_PAIRS_PER_STEP = 1_024
_HASHED_BYTES = 512 << 10  # in one step
_LONG_PIECE_BYTES = 4 * _PAIRS_PER_STEP  # Every full piece from `_content` has at least this size.
_PLAIN = NewEntry(b"")  # an automatic id, and no trimming
_XADD_ARITY = "ERR wrong number of arguments for 'xadd' command"


class _Options:
    """Reads the options after the key. For XADD, `at` is then the index of the id."""

    def __init__(self, args: Sequence[bytes], *, is_xadd: bool) -> None:
        self.at = 1
        self.creates = True  # False with NOMKSTREAM
        self.producer = b""  # the producer's id of IDMP or IDMPAUTO
        self.message = b""  # the message's id of IDMP
        self.threshold: int | None = None  # the length of MAXLEN, or the id of MINID
        self._args = args
        self._is_by_id = False
        self._is_approximate = False
        self._limit: int | None = None
        self._policy: RefPolicy | None = None
        while self.at < len(args):
            check_options(self.at)
            word = args[self.at].lower()
            args_left = len(args) - self.at - 1
            if self._trim_option(word, args_left) or (
                is_xadd and self._add_option(word, args_left)
            ):
                self.at += 1
            elif is_xadd:
                break
            else:
                raise CommandError(SYNTAX)

    def trim(self, *, is_required: bool) -> TrimRule | None:
        if self._limit and self.threshold is None:
            raise _syntax("LIMIT cannot be used without specifying a trimming strategy")
        if is_required and self.threshold is None:
            raise _syntax("XTRIM must be called with a trimming strategy")
        if self._limit is not None and not self._is_approximate:
            raise _syntax("LIMIT cannot be used without the special ~ option")
        if self.threshold is None:
            return None
        default_limit = _DEFAULT_LIMIT if self._is_approximate else 0
        limit = default_limit if self._limit is None else self._limit
        policy = self._policy or RefPolicy.KEEP
        return TrimRule(self.threshold, self._is_by_id, self._is_approximate, limit, policy)

    def _next(self) -> bytes:
        self.at += 1
        return self._args[self.at]

    def _trim_option(self, word: bytes, args_left: int) -> bool:
        """Consumes the values of a trimming option. Returns False if `word` is not one."""
        if word in (b"maxlen", b"minid") and args_left:
            if self.threshold is not None:
                raise _syntax("MAXLEN and MINID options at the same time are not compatible")
            if args_left > 1 and self._args[self.at + 1] in (b"~", b"="):
                self._is_approximate = self._next() == b"~"
            self._is_by_id = word == b"minid"
            self.threshold = (parse_id if self._is_by_id else parse_integer)(self._next())
            if self.threshold < 0:
                raise CommandError("ERR The MAXLEN argument must be >= 0.")
        elif word == b"limit" and args_left:
            self._limit = parse_integer(self._next())
            if self._limit < 0:
                raise CommandError("ERR The LIMIT argument must be >= 0.")
        elif word in POLICIES and self._policy is None:
            self._policy = POLICIES[word]
        else:
            return False
        return True

    def _add_option(self, word: bytes, args_left: int) -> bool:
        """Consumes the values of an option of XADD alone. Returns False if `word` is not one."""
        if word == b"nomkstream":
            self.creates = False
            return True
        is_idmp = word == b"idmp" and args_left >= 2
        is_idmpauto = word == b"idmpauto" and args_left >= 1
        if not (is_idmp or is_idmpauto):
            return False
        if self.producer:
            raise _syntax("IDMP/IDMPAUTO specified multiple times")
        self.producer = self._next()
        if not self.producer:
            raise _syntax(f"{word.decode().upper()} requires a non-empty producer ID")
        if is_idmp:
            self.message = self._next()
            if not self.message:
                raise _syntax("IDMP requires a non-empty idempotent ID")
        return True


class Xadd(NamedTuple):
    """A valid XADD. Building its record and its IDMP digests can be slow, so `entry` lacks them
    until `completed` is called. The entry's operand is its packed id, if the client gave one, or
    those digests."""

    entry: NewEntry
    fields: Sequence[bytes]
    creates: bool = True
    producer: bytes = b""
    message: bytes = b""

    def completed(self, bytes_max: int) -> Steps[NewEntry]:
        """Returns the whole entry, for a topic that allows records of `bytes_max`."""
        record = yield from stored_record(self.fields, bytes_max)
        _, mode, operand, trim = self.entry
        if self.producer:
            operand = yield from digests(self.producer, self.message or _content(self.fields))
        return NewEntry(record, mode, operand, trim)


def stored_record(fields: Sequence[bytes], bytes_max: int) -> Steps[bytes]:
    """Returns the record that XADD stores, which may still exceed `bytes_max`."""
    if is_small(fields):
        record = record_of(fields)
        if len(record) <= min(bytes_max, ESCAPED_BYTES_MAX):
            return record
    return (yield from fitting_record(fields, bytes_max))


def is_small(args: Sequence[bytes]) -> bool:
    """Returns whether an XADD can be converted without yielding to the event loop."""
    return len(args) <= _SMALL_ARGUMENTS_MAX and sum(map(len, args)) <= _SMALL_BYTES_MAX


def parse_xadd(args: Sequence[bytes]) -> Xadd:
    """Raises CommandError."""
    if is_plain(args):
        return Xadd(_PLAIN, args[2:])
    options = _Options(args, is_xadd=True)
    id_text = args[options.at] if options.at < len(args) else b"*"
    fields = args[options.at + 1 :]
    mode = IdMode.AUTOMATIC
    operand = b""
    if id_text.endswith(b"-*") and id_text.count(b"-") == 1:
        mode = IdMode.NEXT_SEQUENCE
        operand = pack_id(parse_id(id_text[:-2]))
    elif id_text != b"*":
        mode = IdMode.EXPLICIT
        operand = pack_id(parse_id(id_text))
    if options.producer and operand:
        raise _syntax("IDMP/IDMPAUTO can be used only with auto-generated IDs")
    trim = options.trim(is_required=False)
    if not fields or len(fields) % 2:
        raise CommandError(_XADD_ARITY)
    if mode is IdMode.EXPLICIT and not any(operand):
        raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    entry = NewEntry(b"", IdMode.IDEMPOTENT if options.producer else mode, operand, trim)
    return Xadd(entry, fields, options.creates, options.producer, options.message)


def is_plain(args: Sequence[bytes]) -> bool:
    """Returns whether the arguments are `key * field value ...`."""
    return len(args) >= 4 and args[1] == b"*" and not len(args) % 2


def parse_xtrim(args: Sequence[bytes]) -> TrimRule:
    rule = _Options(args, is_xadd=False).trim(is_required=True)
    assert rule is not None
    return rule


def digests(producer: bytes, message: bytes | Iterable[bytes]) -> Steps[bytes]:
    """Returns the digests of the producer's and the message's names, which identify an XADD with
    IDMP or IDMPAUTO."""
    both = b""
    for text in (producer, message):
        digest = blake2b(digest_size=DIGEST_BYTES)
        pieces: Iterable[bytes] = (text,) if isinstance(text, bytes) else text
        for piece in pieces:
            if not piece:  # `_content` asks for a pause.
                yield
            for at in range(0, len(piece), _HASHED_BYTES):
                digest.update(piece[at : at + _HASHED_BYTES])
                if len(piece) >= _LONG_PIECE_BYTES:
                    yield
        both += digest.digest()
    return both


def _content(fields: Sequence[bytes]) -> Iterator[bytes]:
    """Yields the sorted fields in pieces, because IDMPAUTO ignores their order. An empty piece
    tells the caller to pause between two steps of sorting."""
    sorted_chunks: list[list[tuple[bytes, bytes]]] = []
    for chunk in slices(fields, 2 * _PAIRS_PER_STEP):
        if sorted_chunks:
            yield b""
        sorted_chunks.append(sorted(zip(chunk[::2], chunk[1::2], strict=True)))
    pairs = iter(sorted_chunks[0]) if len(sorted_chunks) == 1 else merge(*sorted_chunks)
    while some_pairs := list(islice(pairs, _PAIRS_PER_STEP)):
        yield b"".join(
            [b"%d,%d,%b%b" % (len(name), len(value), name, value) for name, value in some_pairs]
        )


def _syntax(text: str) -> CommandError:
    return CommandError(f"{SYNTAX}, {text}")
