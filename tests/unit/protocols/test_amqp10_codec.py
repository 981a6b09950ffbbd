"""Checks the type system of AMQP 1.0 against the encodings of the specification."""

from uuid import UUID

import pytest

from node.protocols.amqp10 import codec, frames
from node.protocols.amqp10.codec import Array, Described, Symbol, decode, encode
from node.protocols.amqp10.errors import DecodeError
from tests.fuzz.amqp10 import SCALARS, check_frame


def test_every_type_survives_alone_and_in_an_array():
    for value in SCALARS:
        (item,) = decode(encode(Array(type(value), [value]))).items
        for result in (decode(encode(value)), item):
            assert (type(result), result) == (type(value), value)


@pytest.mark.parametrize(
    ("value", "encodings"),
    [
        (True, ["41", "5601"]),
        (codec.UInt(0), ["43", "5200", "7000000000"]),
        (codec.ULong(255), ["53ff", "80 00000000000000ff"]),
        (codec.Int(-1), ["54ff", "71ffffffff"]),
        (-2, ["55fe", "81 fffffffffffffffe"]),
        (codec.Float(1.5), ["72 3fc00000"]),
        (codec.Char("é"), ["73 000000e9"]),
        (Symbol("a"), ["a3 01 61", "b3 00000001 61"]),
        ([], ["45", "c0 01 00", "d0 00000004 00000000"]),
        ({"a": None}, ["c1 05 02 a10161 40"]),
        (Array(Symbol, ["a"]), ["e0 04 01 a3 0161", "e0 07 01 b3 0000000161"]),
        (Described(Symbol("a"), b""), ["00 a30161 a000"]),
    ],
)
def test_all_encodings_of_a_value_are_read(value, encodings):
    encodings = list(map(bytes.fromhex, encodings))
    assert encode(value) in encodings
    for result in map(decode, encodings):
        assert (type(result), result) == (type(value), value)


@pytest.mark.parametrize(
    ("data", "text"),
    [
        ("f0 00000005 ffffffff 40", "more than 10000 values"),
        ("00" * 40, "nested"),
        ("c0 02 02 40 40", "does not match"),
        ("c1 02 01 40", "without a value"),
        ("c1 03 02 45 40", "key of a map"),
        ("a1 01 ff", "Unicode"),
        ("b0 ffffffff", "truncated"),
        ("56 02", "out of range"),
        ("57", "format code"),
    ],
)
def test_malformed_values_are_refused(data, text):
    with pytest.raises(DecodeError, match=text):
        decode(bytes.fromhex(data))


def test_keys_with_equal_hashes_are_limited():
    keys = b"".join(encode(UUID(int=n * (2**61 - 1))) + b"\x40" for n in range(4_000))
    with pytest.raises(DecodeError, match="values"):
        decode(codec.compound(dict, 8_000, keys))


@pytest.mark.parametrize(
    ("read", "body"),
    [
        (frames.quick_transfer, "005314 c0 08 04 43 5252 a00170 43 ff"),
        (frames.quick_transfer, "005314 d0 0000000e 00000005 43 7000000043 a000 43 41"),
        (frames.quick_disposition, "005315 c0 0a 05 41 5201 40 41 00532445"),
        (frames.quick_flow, "005313 c0 0b 09 43 5209 43 43 43 43 43 40 41"),
    ],
)
def test_common_frames_take_the_fast_path(read, body):
    assert read(bytes.fromhex(body)) is not None
    assert check_frame(bytes.fromhex(body))
