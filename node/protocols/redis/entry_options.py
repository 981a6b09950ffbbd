"""Parses the arguments of XADD and XTRIM, which share most of their options."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

from node.api.stream_entries import (
    BLOCK_OFFSETS,
    DIGEST_BYTES,
    IdMode,
    NewEntry,
    RefPolicy,
    TrimRule,
    pack_id,
)
from node.protocols.redis.entry_fields import record_of
from node.protocols.redis.entry_ids import parse_id
from node.protocols.redis.handlers import SYNTAX, CommandError, parse_integer

POLICIES = {b"keepref": RefPolicy.KEEP, b"delref": RefPolicy.DROP, b"acked": RefPolicy.ACKED}

_DEFAULT_LIMIT = 100 * BLOCK_OFFSETS
_XADD_ARITY = "ERR wrong number of arguments for 'xadd' command"


class _Options:
    """Reads the options after the key. For XADD, `at` is then the place of the id."""

    def __init__(self, args: Sequence[bytes], *, is_xadd: bool) -> None:
        self.at = 1
        self.creates = True
        self.producer = self.message = b""
        self.threshold: int | None = None
        self._args = args
        self._is_by_id = self._is_approximate = False
        self._limit: int | None = None
        self._policy: RefPolicy | None = None
        while self.at < len(args):
            word, left = args[self.at].lower(), len(args) - self.at - 1
            if self._trim_option(word, left) or (is_xadd and self._add_option(word, left)):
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
        limit = _DEFAULT_LIMIT * self._is_approximate if self._limit is None else self._limit
        policy = self._policy or RefPolicy.KEEP
        return TrimRule(self.threshold, self._is_by_id, self._is_approximate, limit, policy)

    def _next(self) -> bytes:
        self.at += 1
        return self._args[self.at]

    def _trim_option(self, word: bytes, left: int) -> bool:
        if word in (b"maxlen", b"minid") and left:
            if self.threshold is not None:
                raise _syntax("MAXLEN and MINID options at the same time are not compatible")
            if left > 1 and self._args[self.at + 1] in (b"~", b"="):
                self._is_approximate = self._next() == b"~"
            self._is_by_id = word == b"minid"
            self.threshold = (parse_id if self._is_by_id else parse_integer)(self._next())
            if self.threshold < 0:
                raise CommandError("ERR The MAXLEN argument must be >= 0.")
        elif word == b"limit" and left:
            self._limit = parse_integer(self._next())
            if self._limit < 0:
                raise CommandError("ERR The LIMIT argument must be >= 0.")
        elif word in POLICIES and self._policy is None:
            self._policy = POLICIES[word]
        else:
            return False
        return True

    def _add_option(self, word: bytes, left: int) -> bool:
        if word == b"nomkstream":
            self.creates = False
            return True
        if not ((word == b"idmpauto" and left) or (word == b"idmp" and left > 1)):
            return False
        if self.producer:
            raise _syntax("IDMP/IDMPAUTO specified multiple times")
        self.producer = self._next()
        if not self.producer:
            raise _syntax(f"{word.decode().upper()} requires a non-empty producer ID")
        if word == b"idmp":
            self.message = self._next()
            if not self.message:
                raise _syntax("IDMP requires a non-empty idempotent ID")
        return True


def parse_xadd(args: Sequence[bytes]) -> tuple[NewEntry, bool]:
    """Returns the entry, and whether it may create its stream. Raises CommandError."""
    if len(args) >= 4 and args[1] == b"*" and not len(args) % 2:
        return NewEntry(record_of(args[2:])), True
    options = _Options(args, is_xadd=True)
    text, fields = args[options.at] if options.at < len(args) else b"*", args[options.at + 1 :]
    mode, operand = IdMode.AUTOMATIC, b""
    if text.endswith(b"-*") and text.count(b"-") == 1:
        mode, operand = IdMode.NEXT_SEQUENCE, pack_id(parse_id(text[:-2]))
    elif text != b"*":
        mode, operand = IdMode.EXPLICIT, pack_id(parse_id(text))
    if options.producer and operand:
        raise _syntax("IDMP/IDMPAUTO can be used only with auto-generated IDs")
    trim = options.trim(is_required=False)
    if not fields or len(fields) % 2:
        raise CommandError(_XADD_ARITY)
    if mode is IdMode.EXPLICIT and not any(operand):
        raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    if options.producer:
        mode, operand = (
            IdMode.IDEMPOTENT,
            digests(options.producer, options.message or _content(fields)),
        )
    return NewEntry(record_of(fields), mode, operand, trim), options.creates


def parse_xtrim(args: Sequence[bytes]) -> TrimRule:
    rule = _Options(args, is_xadd=False).trim(is_required=True)
    assert rule is not None
    return rule


def digests(producer: bytes, message: bytes) -> bytes:
    return b"".join(blake2b(one, digest_size=DIGEST_BYTES).digest() for one in (producer, message))


def _content(fields: Sequence[bytes]) -> bytes:
    """IDMPAUTO ignores the order of the fields."""
    pairs = sorted(zip(fields[::2], fields[1::2], strict=True))
    return b"".join(b"%d,%d,%b%b" % (len(name), len(value), name, value) for name, value in pairs)


def _syntax(text: str) -> CommandError:
    return CommandError(f"{SYNTAX}, {text}")
