"""Tests that a value either reaches a handler as an equal one, or is refused by `send`."""

import json
import math
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from random import Random
from typing import Annotated, Any, Literal, NamedTuple, NewType, TypeAliasType
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import (
    AfterValidator,
    AliasPath,
    BaseModel,
    ConfigDict,
    Field,
    Json,
    JsonValue,
    PlainSerializer,
    PrivateAttr,
    SecretBytes,
    SecretStr,
    Strict,
    computed_field,
    create_model,
)

from quorumq.errors import InvalidBody
from quorumq.values import decoder_for, encode_value
from tests.tiers import tiered


class Color(StrEnum):
    RED = "red"


class Level(IntEnum):
    HIGH = 2


class Shape(Enum):
    ROUND = "round"


class Base(BaseModel):
    id: int


class Derived(Base):
    note: str


class Sample(NamedTuple):
    annotation: Any
    value: Any
    is_sendable: bool = True  # If not, the value may be refused, but must not be changed.


SCALARS = [
    Sample(int, 1250),
    Sample(int, -(2**70)),
    Sample(float, 0.1),
    Sample(bool, True),
    Sample(str, "12"),
    Sample(str, '\ufeff"é"\0'),
    Sample(bytes, b"null"),
    Sample(Decimal, Decimal("0.10")),
    Sample(date, date(2027, 1, 5)),
    Sample(datetime, datetime(2027, 1, 5, 6, 7, 8, 9, UTC)),
    Sample(timedelta, timedelta(days=-1, microseconds=1)),
    Sample(UUID, UUID(int=7)),
    Sample(Color, Color.RED),
    Sample(Level, Level.HIGH),
    Sample(Shape, Shape.ROUND),
    Sample(Literal["1", "2"], "1"),
    Sample(NewType("Name", str), "true"),
    Sample(dict[int, str], {1: "a"}),
    Sample(frozenset[date], frozenset([date(2027, 1, 5)])),
    Sample(bytes, b"\xff", is_sendable=False),
    Sample(SecretStr, SecretStr("token"), is_sendable=False),
    Sample(SecretBytes, SecretBytes(b"token"), is_sendable=False),
    Sample(dict[int | str, int], {1: 1, "1": 2}, is_sendable=False),
    Sample(dict[tuple[int, int], int], {(1, 2): 3}, is_sendable=False),
]
# A sender knows the annotation of these only if they are fields.
LOSSY_FIELDS = [
    (Any, date(2027, 1, 5)),
    (dict, {"pair": (1, 2)}),
    (float | None, math.inf),
    (date | str, date(2027, 1, 5)),
    (Base, Derived(id=1, note="lost")),
    (Annotated[int, AfterValidator(lambda number: number + 1)], 1),
    (Annotated[float, PlainSerializer(round)], 0.25),
]
FIELD_OPTIONS = [
    ({}, True),
    ({"alias": "otherName"}, True),
    ({"validation_alias": "otherName"}, True),
    ({"validation_alias": AliasPath("outer", 0)}, True),
    ({"serialization_alias": "otherName"}, False),
    ({"exclude": True}, False),
]
CONFIGS = [{}, {"extra": "forbid"}, {"extra": "allow"}, {"strict": True}, {"frozen": True}]


class Computed(BaseModel):
    @computed_field
    def cents(self) -> int:
        return 250


def sample(random, depth):
    if depth == 0:
        return random.choice(SCALARS)
    if random.random() < 0.5:
        return random.choice([model, model, plain_dataclass])(random, depth - 1)
    inner, value, is_sendable = sample(random, depth - 1)
    wrapped = [
        (list[inner], [value, value]),
        (tuple[int, inner], (1, value)),
        (dict[str, inner], {"key": value}),
        (inner | None, random.choice([value, value, None])),
        (Annotated[inner, "a note"], value),
        (TypeAliasType("Alias", inner), value),
    ]
    return Sample(*random.choice(wrapped), is_sendable)


def field_sample(random, depth):
    if random.random() < 0.15:
        return Sample(*random.choice(LOSSY_FIELDS), is_sendable=False)
    return sample(random, random.randint(0, depth))


def model(random, depth):
    first, second = field_sample(random, depth), field_sample(random, depth)
    options, are_harmless = random.choice(FIELD_OPTIONS)
    default = random.choice([None, ...])
    base = random.choice([BaseModel, Computed])
    configured = type("Configured", (base,), {"model_config": random.choice(CONFIGS)})
    kind = create_model(
        "Model",
        __base__=configured,
        first=(first.annotation, Field(default, **options)),
        second=(second.annotation, ...),
    )
    value = kind.model_validate({"first": first.value, "second": second.value}, by_name=True)
    return Sample(kind, value, are_harmless and first.is_sendable and second.is_sendable)


def plain_dataclass(random, depth):
    annotation, value, is_sendable = field_sample(random, depth)
    kind = make_dataclass("Plain", [("only", annotation)], slots=random.random() < 0.5)
    return Sample(kind, kind(value), is_sendable)


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("seed", tiered(range(20)))
def test_a_generated_value_arrives_equal_or_is_refused(seed):
    random, refused = Random(seed), 0
    for _ in range(200):
        annotation, value, is_sendable = sample(random, random.randint(0, 3))
        try:
            body = encode_value(value)
        except TypeError:
            assert not is_sendable, value
            refused += 1
        else:
            assert decoder_for(annotation)(body) == value
    assert 20 < refused < 120


class Login(BaseModel):
    token: SecretStr


class Cached(BaseModel):
    _hits: int = PrivateAttr(0)


def nested(depth):
    return [nested(depth - 1)] if depth else []


def used(cached):
    cached._hits = 1
    return cached


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (Login(token="hunter2"), r"Login\.token: decodes to another value"),
        ({"logins": [Login(token="hunter2")]}, r"\[Login\]\.0\.token"),
        (used(Cached()), r"Cached\._hits"),
        (Base.model_construct(), r"Base\.id: Field required"),
        ({"ids": iter([1])}, "another value"),
        (nested(220), "recursion"),
    ],
)
def test_a_refusal_names_the_field_but_not_its_value(value, text):
    with pytest.raises(TypeError, match=text) as refusal:
        encode_value(value)
    assert "hunter2" not in str(refusal.value)


@dataclass(eq=False)
class Reading:
    celsius: float
    at: datetime


@dataclass
class Unresolved:
    price: "ImportedForTypeCheckers"  # noqa: F821, UP037


class Day(date):
    pass


def test_values_that_only_their_comparison_calls_unequal_are_sent():
    repeated_hour = datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)
    decoded = decoder_for(Reading)(encode_value(Reading(math.nan, repeated_hour)))
    assert math.isnan(decoded.celsius)
    assert decoded.at.timestamp() == repeated_hour.timestamp()


def test_a_class_that_pydantic_cannot_validate_is_checked_by_its_contents():
    assert encode_value([Unresolved(Day(2027, 1, 5))]) == b'[{"price":"2027-01-05"}]'
    with pytest.raises(TypeError, match="SecretStr"):
        encode_value(Unresolved(SecretStr("token")))


class Hook(Computed):
    model_config = ConfigDict(extra="forbid")
    payload: Json[list[int]]


def test_computed_fields_are_sent_unless_the_model_rejects_them():
    assert encode_value(Computed()) == b'{"cents":250}'
    assert encode_value(Hook(payload="[1]")) == b'{"payload":"[1]"}'


type Text = str
type Maybe[T] = T | None
type Tree = list[Tree] | int


@pytest.mark.parametrize(
    ("annotation", "body", "value"),
    [
        (Text | None, b"12", "12"),
        (Maybe[Text], b"12", "12"),
        (Maybe[bytes], b"\xff", b"\xff"),
        (Literal["a", None], b"a", "a"),
        (Literal[Color.RED], b"red", Color.RED),
        (Annotated[Color, Strict()], b"red", Color.RED),
        (Tree, b"[[1]]", [[1]]),
        (JsonValue, b'"a"', "a"),
        (JsonValue | None, b"[1]", [1]),
        (Any, b'{"a": 1}', {"a": 1}),
        (Base, b'\xef\xbb\xbf{"id": 7}\r\n', Base(id=7)),
    ],
)
def test_a_valid_body_is_decoded(annotation, body, value):
    assert decoder_for(annotation)(body) == value


@pytest.mark.parametrize("annotation", [int | str, Base | Text, str | bytes, Literal["1", 1]])
def test_an_annotation_is_refused_if_two_of_its_values_could_have_one_body(annotation):
    with pytest.raises(TypeError, match="bytes, text or JSON"):
        decoder_for(annotation)


class Cat(BaseModel):
    kind: Literal["cat"]


class Dog(BaseModel):
    kind: Literal["dog"]


@pytest.mark.parametrize(
    ("annotation", "document", "text"),
    [
        (list[int], ["x"] * 12, r"^body\.0: .*body\.9: .*; and 2 more problems$"),
        (list[int], ["x"] * 50_000, "^body: 50000 problems$"),
        (dict[str, int], {"k" * 100_000: "x"}, "valid integer"),
        (Annotated[Cat | Dog, Field(discriminator="kind")], {"kind": "k" * 100_000}, "tag"),
    ],
    ids=["some", "many", "long key", "long tag"],
)
def test_the_text_of_an_error_is_short(annotation, document, text):
    with pytest.raises(InvalidBody, match=text) as invalid:
        decoder_for(annotation)(json.dumps(document).encode())
    assert len(str(invalid.value)) <= 1000
