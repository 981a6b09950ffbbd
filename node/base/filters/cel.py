"""Compiles the `filter` of a subscription, which selects records by their keys and headers.

    headers.type == "order" && (key.startsWith("eu-") || headers["retry-count"] > 3)

The language is a subset of CEL, the Common Expression Language. A test of a missing header is
neither true nor false, and neither is its negation. A record matches only if the result is true.

The filter of a search, which is never stored, can also read a JSON body: `body.items[0].id == 7`.
Its matches may be deleted, so a comparison of such a field with a constant of another type is
undecided as well. Otherwise `body.id != "7"` would select every record whose id is a number.

Filters are stored as text and evaluated by partition leaders of any release, so the meaning of a
stored text must never change. It differs from CEL in two ways:

  * In a stored filter, `!a == b` means `!(a == b)`, whereas CEL reads `(!a) == b`. New filters pass
    through `stored_form`, which spells the CEL meaning in a way that every release understands.
  * There are a few extensions, such as `has(headers["x"])` and an order between booleans and
    numbers. The manual lists them all.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import takewhile
from string import whitespace
from struct import Struct
from typing import Any, NamedTuple, NoReturn

from node.base.filters import json_body
from node.base.work.steps import Steps, pass_over
from quorumq.v1 import records_pb2 as pb

FILTER_BYTES_MAX = 1_000
_NESTING_MAX = 20
_SHORT_BYTES_MAX = 256  # `contains` searches a longer value in steps.
_SEARCH_BYTES = 256 << 10  # per step

# Texts are bytes, and None is null: a record without key, a header without value.
Value = bytes | int | float | None
Getter = Callable[["_Fields"], object]  # a Value, or _ABSENT
Test = Callable[["_Fields"], bool | None]  # None: neither true nor false

_ABSENT = object()
_NUMBERS = {
    pb.HEADER_TYPE_INT64: Struct(">q"),
    pb.HEADER_TYPE_DOUBLE: Struct(">d"),
    pb.HEADER_TYPE_BOOL: Struct(">?"),
    pb.HEADER_TYPE_TIMESTAMP_MS: Struct(">q"),
}
ORDERS: dict[str, Callable[[Any, Any], bool]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_METHODS: dict[str, Callable[[bytes, bytes], bool]] = {
    "startsWith": bytes.startswith,
    "endsWith": bytes.endswith,
    "contains": bytes.__contains__,
}
_CONSTANTS = {"true": True, "false": False, "null": None}
_ESCAPES = {"n": "\n", "t": "\t", "\\": "\\", '"': '"', "'": "'"}
_TOKEN = re.compile(
    r"""\s*(?:
        (?P<text>"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*')
      | (?P<number>-?\d+(?:\.\d+)?)
      | (?P<name>[A-Za-z_]\w*)
      | (?P<sign>&&|\|\||[=!<>]=|[<>!()\[\].,])
      | (?P<end>$)
    )""",
    re.VERBOSE | re.ASCII,
)


class FilterError(ValueError):
    """Reports an invalid filter. `position` is that of the offending character, from 1."""

    def __init__(self, position: int, description: str) -> None:
        super().__init__(f"at character {position}: {description}")
        self.position = position


class BodyTooLarge(Exception):
    """Reports that a record's match depends on a body that a node cannot parse in one step."""


class RecordFilter:
    """Decides whether a record is wanted. The constructor raises FilterError."""

    def __init__(self, expression: str, *, is_search: bool = False) -> None:
        parser = _Parser(expression, is_search)
        self._test = parser.parse()
        self._searches = parser.searches
        self._reads_body = parser.reads_body
        self.reads_headers = parser.reads_headers

    def __call__(self, record: pb.Record) -> bool:
        return self._test(_Fields(record)) is True

    def steps(self, record: pb.Record) -> Steps[bool]:
        """Decides in steps, which only a record with long texts needs. The filter of a search can
        raise BodyTooLarge."""
        fields = _Fields(record)
        is_body_skipped = False
        if self._reads_body:
            data = record.value
            is_quick = json_body.is_quick_to_parse(data)
            is_body_skipped = not is_quick and json_body.may_have_fields(data)
            fields.body = json_body.JsonBody(data if is_quick else b"")
            yield from pass_over(len(data))
        for getter, text in self._searches:
            value = getter(fields)
            if isinstance(value, bytes) and len(value) > _SHORT_BYTES_MAX:
                fields.found[getter, text] = yield from _search(value, text)
        verdict = self._test(fields)
        if verdict is None and is_body_skipped:
            raise BodyTooLarge
        return verdict is True


record_filter = lru_cache(maxsize=1_024)(RecordFilter)


def stored_form(expression: str, *, is_search: bool = False) -> str:
    """Returns the text to store for a new filter, so that `!` binds as tightly as in CEL.

    Only comparisons with a negated left side change: `!headers.a == false` becomes `headers.a`.
    Raises FilterError, also if such a comparison is with anything but booleans.
    """
    parser = _Parser(expression, is_search)
    parser.parse()
    for comparison in reversed(parser.negated_comparisons):
        expression = (
            expression[: comparison.start] + _respelled(comparison) + expression[comparison.end :]
        )
    return expression


def search_filter(expression: str) -> RecordFilter:
    """Returns a filter that means what it would in a new subscription, but may also read the body.
    Raises FilterError."""
    if len(expression.encode(errors="replace")) > FILTER_BYTES_MAX:
        raise FilterError(FILTER_BYTES_MAX + 1, f"a filter has at most {FILTER_BYTES_MAX} bytes")
    return RecordFilter(stored_form(expression, is_search=True), is_search=True)


class _NegatedComparison(NamedTuple):
    """`!operand sign constants` at expression[start:end]. `text` is that part without the `!`."""

    start: int
    end: int
    text: str
    operand: str
    sign: str
    constants: list[Value]


def _respelled(comparison: _NegatedComparison) -> str:
    """Returns an equivalent of the CEL meaning, which has a value only for a boolean operand."""
    operand = comparison.operand
    if operand == "key" or not all(isinstance(constant, bool) for constant in comparison.constants):
        raise FilterError(
            comparison.start + 1,
            f"! binds tighter than {comparison.sign} and applies only to booleans;"
            f" to negate the comparison, write !({comparison.text})",
        )
    sign = "==" if comparison.sign == "in" else comparison.sign
    # Evaluate the comparison for both values of the operand.
    if_true, if_false = (
        any(_compared(sign, not value, constant) for constant in comparison.constants)
        for value in (True, False)
    )
    if if_true != if_false:
        return operand if if_true else f"!{operand}"
    # The result is constant, but must stay undecided if the operand is not a boolean.
    return f"({operand} {'||' if if_true else '&&'} !{operand})"


# --- evaluation ----------------------------------------------------------------------------------


class _Fields:
    """Reads each part of a record at most once, however many tests a filter has."""

    __slots__ = ("_headers", "_record", "_unread", "_values", "body", "found")

    def __init__(self, record: pb.Record) -> None:
        self.found: dict[tuple[Getter, bytes], bool] = {}  # the searches that were done in advance
        self.body: json_body.JsonBody | None = None  # It is parsed when a test needs it.
        self._record = record
        self._unread = iter(record.headers)
        self._headers: dict[str, pb.Header] = {}
        self._values: dict[str | None, object] = {}

    def value(self, name: str | None) -> object:
        """Returns the key for None, and otherwise the first header of that name."""
        if name not in self._values:
            if name is not None:
                value = self._header(name)
            else:
                value = self._record.key if self._record.HasField("key") else None
            self._values[name] = value
        return self._values[name]

    def in_body(self, path: json_body.Path) -> object:
        if self.body is None:
            self.body = json_body.JsonBody(self._record.value)
        return self.body.field(path)

    def _header(self, name: str) -> object:
        """Returns the decoded value of a header, or _ABSENT if it is missing or malformed."""
        while (header := self._headers.get(name)) is None:
            if (unread := next(self._unread, None)) is None:
                return _ABSENT
            self._headers.setdefault(unread.name, unread)
        if not header.HasField("value"):
            return None
        value = header.value
        number = _NUMBERS.get(header.type)
        if number is None:
            return value
        return number.unpack(value)[0] if len(value) == number.size else _ABSENT


def _field(name: str | None) -> Getter:
    """Reads a header, or the key if there is no name."""
    return lambda record: record.value(name)


def _body_field(path: json_body.Path, constants: Sequence[Value] = ()) -> Getter:
    """Reads a field of the body. It counts as absent if its type is that of none of the
    `constants` that it is compared with. Null compares with every type."""
    types = {type(constant) for constant in constants}
    if types & {int, float}:
        types |= {int, float}
    takes_any_type = not constants or None in constants

    def getter(record: _Fields) -> object:
        value = record.in_body(path)
        if value is json_body.MISSING or value is json_body.UNREACHABLE:
            return _ABSENT
        return value if takes_any_type or value is None or type(value) in types else _ABSENT

    return getter


def _has_body_field(path: json_body.Path) -> Test:
    """As in CEL, the test is undecided unless the field's parent exists."""

    def test(record: _Fields) -> bool | None:
        value = record.in_body(path)
        return None if value is json_body.UNREACHABLE else value is not json_body.MISSING

    return test


def _search(value: bytes, text: bytes) -> Steps[bool]:
    for at in range(0, len(value), _SEARCH_BYTES):
        yield
        if value.find(text, at, at + _SEARCH_BYTES + len(text)) >= 0:
            return True
    return False


def _is_equal(left: Value, right: Value) -> bool:
    """Compares as CEL does, where true does not equal 1."""
    return left == right and isinstance(left, bool) == isinstance(right, bool)


def _compared(sign: str, left: Value, right: Value) -> bool | None:
    """Only two texts or two numbers have an order. Booleans count as 0 and 1."""
    if sign in ("==", "!="):
        return _is_equal(left, right) == (sign == "==")
    are_texts = isinstance(left, bytes) and isinstance(right, bytes)
    are_numbers = isinstance(left, (int, float)) and isinstance(right, (int, float))
    return ORDERS[sign](left, right) if are_texts or are_numbers else None


def _all(tests: Sequence[Test]) -> Test:
    """Returns the three-valued AND of the tests."""

    def test(record: _Fields) -> bool | None:
        result: bool | None = True
        for one in tests:
            if (verdict := one(record)) is False:
                return False
            result = result and verdict
        return result

    return test if len(tests) > 1 else tests[0]


def _not(inner: Test) -> Test:
    def test(record: _Fields) -> bool | None:
        verdict = inner(record)
        return None if verdict is None else not verdict

    return test


def _any(tests: Sequence[Test]) -> Test:
    return _not(_all([_not(test) for test in tests])) if len(tests) > 1 else tests[0]


def _field_test(getter: Getter, predicate: Callable[[Value], bool | None]) -> Test:
    """Returns a test of one field, which is neither true nor false if the field is absent."""

    def test(record: _Fields) -> bool | None:
        value = getter(record)
        return None if value is _ABSENT else predicate(value)  # type: ignore[arg-type]

    return test


# --- parsing -------------------------------------------------------------------------------------


class _Token(NamedTuple):
    kind: str
    text: str
    position: int


def _tokenize(expression: str) -> list[_Token]:
    """Returns the tokens, of which the last has the kind "end". Raises FilterError."""
    tokens: list[_Token] = []
    end = 0
    while not tokens or tokens[-1].kind != "end":
        found = _TOKEN.match(expression, end)
        if found is None:
            start = end + len(expression[end:]) - len(expression[end:].lstrip(whitespace))
            what = "a text that does not end" if expression[start] in "\"'" else "no part of it"
            raise FilterError(start + 1, f"{expression[start]!r} is {what}")
        kind = found.lastgroup or ""
        end = found.end()
        tokens.append(_Token(kind, found[kind], found.start(kind) + 1))
    return tokens


class _Parser:
    """Parses by recursive descent, with one method per level. Each raises FilterError."""

    def __init__(self, expression: str, is_search: bool) -> None:
        self.reads_body = False
        self.reads_headers = False
        self.negated_comparisons: list[_NegatedComparison] = []
        self.searches: list[tuple[Getter, bytes]] = []
        self._is_search = is_search
        self._expression = expression
        self._tokens = _tokenize(expression)
        self._at = 0
        self._depth = 0

    def parse(self) -> Test:
        test = self._alternatives()
        if self._next.kind != "end":
            self._refuse("&&, || or the end")
        return test

    def _alternatives(self) -> Test:
        tests = [self._conjunction()]
        while self._accept("||"):
            tests.append(self._conjunction())
        return _any(tests)

    def _conjunction(self) -> Test:
        tests = [self._unary()]
        while self._accept("&&"):
            tests.append(self._unary())
        return _all(tests)

    def _unary(self) -> Test:
        begin = self._next
        if begin.text not in ("!", "("):
            return self._test()
        self._at += 1
        self._depth += 1
        if self._depth > _NESTING_MAX:
            raise FilterError(begin.position, f"more than {_NESTING_MAX} brackets and ! in another")
        if begin.text == "!":
            test = _not(self._unary())
        else:
            test = self._alternatives()
            self._expect(")")
        self._depth -= 1
        return test

    def _test(self) -> Test:
        if self._accept("has"):
            return self._presence()
        first = self._at
        if path := self._body_path():
            getter = _body_field(path)
        else:
            getter = _field(None) if self._accept("key") else self._header()
        sign = self._next
        if sign.text == ".":
            return self._method(getter)
        if self._accept("in"):
            values = self._values()
            self._note_negation(first, sign, values)
            getter = _body_field(path, values) if path else getter
            return _field_test(getter, lambda value: any(_is_equal(value, one) for one in values))
        if sign.text in ("==", "!=", *ORDERS):
            self._at += 1
            constant = self._constant()
            self._note_negation(first, sign, [constant])
            getter = _body_field(path, [constant]) if path else getter
            return _field_test(getter, lambda value: _compared(sign.text, value, constant))
        return _field_test(getter, lambda value: value if isinstance(value, bool) else None)

    def _presence(self) -> Test:
        self._expect("(")
        if path := self._body_path():
            self._expect(")")
            return _has_body_field(path)
        getter = self._header()
        self._expect(")")
        return lambda record: getter(record) is not _ABSENT

    def _note_negation(self, first: int, sign: _Token, constants: list[Value]) -> None:
        """Records the comparison that began at token `first` if `!` precedes it."""
        negations = list(takewhile(lambda token: token.text == "!", self._tokens[:first][::-1]))
        if len(negations) % 2 == 0:
            return  # CEL's parser drops pairs of them
        last = self._tokens[self._at - 1]
        begin = self._tokens[first].position - 1
        end = last.position - 1 + len(last.text)
        self.negated_comparisons.append(
            _NegatedComparison(
                start=negations[0].position - 1,
                end=end,
                text=self._expression[begin:end],
                operand=self._expression[begin : sign.position - 1].rstrip(),
                sign=sign.text,
                constants=constants,
            )
        )

    def _method(self, getter: Getter) -> Test:
        self._expect(".")
        method = _METHODS.get(self._next.text)
        if method is None:
            self._refuse("startsWith, endsWith or contains")
        self._at += 1
        self._expect("(")
        text = self._text("a text")
        self._expect(")")
        test = _field_test(
            getter, lambda value: method(value, text) if isinstance(value, bytes) else None
        )
        if method is not _METHODS["contains"]:
            return test
        search = (getter, text)
        self.searches.append(search)
        return lambda record: record.found[search] if search in record.found else test(record)

    # --- parts of a test -------------------------------------------------------------------------

    def _header(self) -> Getter:
        if not self._accept("headers"):
            self._refuse(f"key, headers, {'body, ' if self._is_search else ''}has, ! or (")
        self.reads_headers = True
        if self._accept("["):
            name = self._text("the header's name in quotes")
            self._expect("]")
            return _field(name.decode())
        self._expect(".")
        return _field(self._name("the header's name"))

    def _body_path(self) -> json_body.Path:
        """Returns an empty path unless the next field is in the body."""
        begin = self._next
        if not self._accept("body"):
            return ()
        if not self._is_search:
            text = "only a search can read the body; a stored filter tests the key and the headers"
            raise FilterError(begin.position, text)
        self.reads_body = True
        path: list[str | int] = []
        while not self._is_at_method():
            if self._accept("."):
                path.append(self._name("the field's name"))
            elif self._accept("["):
                path.append(self._subscript())
                self._expect("]")
            else:
                break
        if not path:
            raise FilterError(begin.position, "body needs a field, as in body.id or body[0]")
        return tuple(path)

    def _is_at_method(self) -> bool:
        """A field may have a method's name, so only the bracket tells them apart."""
        ahead = [token.text for token in self._tokens[self._at : self._at + 3]]
        return ahead[::2] == [".", "("]

    def _subscript(self) -> str | int:
        token = self._next
        if token.text.isdecimal():
            self._at += 1
            return int(token.text)
        if token.kind != "text":
            self._refuse("a name in quotes or an index from 0")
        return self._text("a name in quotes").decode()

    def _name(self, expected: str) -> str:
        token = self._next
        if token.kind != "name":
            self._refuse(expected)
        self._at += 1
        return token.text

    def _values(self) -> list[Value]:
        self._expect("[")
        values = [self._constant()]
        while self._accept(","):
            values.append(self._constant())
        self._expect("]")
        return values

    def _text(self, expected: str) -> bytes:
        text = self._constant()
        if not isinstance(text, bytes):
            self._at -= 1
            self._refuse(expected)
        return text

    def _constant(self) -> Value:
        token = self._next
        if token.kind == "number":
            self._at += 1
            return float(token.text) if "." in token.text else int(token.text)
        if token.text in _CONSTANTS:
            self._at += 1
            return _CONSTANTS[token.text]
        if token.kind != "text":
            self._refuse("a text in quotes, a number, true, false or null")
        self._at += 1
        return re.sub(r"\\(.)", partial(_unescaped, token), token.text[1:-1]).encode()

    # --- tokens ----------------------------------------------------------------------------------

    @property
    def _next(self) -> _Token:
        return self._tokens[self._at]

    def _accept(self, text: str) -> bool:
        """Consumes the next token if it has this text, and returns whether it did."""
        is_next = self._next.text == text  # texts have their quotes
        if is_next:
            self._at += 1
        return is_next

    def _expect(self, text: str) -> None:
        if not self._accept(text):
            self._refuse(text)

    def _refuse(self, expected: str) -> NoReturn:
        token = self._next
        found = "the end" if token.kind == "end" else token.text
        raise FilterError(token.position, f"expected {expected}, found {found}")


def _unescaped(token: _Token, found: re.Match[str]) -> str:
    """Returns the character that an escape sequence stands for."""
    if found[1] not in _ESCAPES:
        raise FilterError(token.position + 1 + found.start(), f"{found[0]} stands for nothing")
    return _ESCAPES[found[1]]
