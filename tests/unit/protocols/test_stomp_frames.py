"""Checks how STOMP frames are parsed and encoded."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.protocols.activemq.stomp import parser as limits
from node.protocols.activemq.stomp.frames import (
    FatalError,
    Frame,
    StompError,
    Version,
    encode_frame,
)
from node.protocols.activemq.stomp.parser import FrameParser


def parse(data, version="1.2", *, step=None, is_trusted=True):
    parser, frames = FrameParser(), []
    parser.version, parser.is_trusted = Version(version), is_trusted
    step = step or len(data)
    for at in range(0, len(data), step):
        parser.feed(data[at : at + step])
        frames += iter(parser.next_frame, None)
    return [(frame.command, frame.headers, frame.body) for frame in frames]


@pytest.mark.parametrize("step", [None, 1, 2, 3, 7])
def test_frames_are_the_same_however_the_input_is_divided(step):
    data = (
        b"\n\r\nSEND\r\na:1\r\n\r\ntext\n\n\0\n\n"
        b"SEND\ncontent-length:3\n\n\0\n\0\0"
        b"ACK\ncontent-length:99\n\n\0\r\n"
        b"UNSUB\n\n\0SEND\nincomplete"
    )
    assert parse(data, step=step) == [
        ("SEND", {"a": "1"}, b"text\n\n"),
        ("SEND", {"content-length": "3"}, b"\0\n\0"),
        ("ACK", {"content-length": "99"}, b""),
        ("UNSUBSCRIBE", {}, b""),
    ]


@pytest.mark.parametrize("step", [1, 3, 1_000])
@pytest.mark.parametrize("rest", [b"", b"\n\0", b"\nb\0", b"\nSEND\nid:imitation\n\nb\0\n\n\0"])
def test_skipping_to_a_mark_returns_the_rest_of_a_body(rest, step):
    parser = FrameParser()
    data = rest + b"\n\nSEND\nid:mark\n\nnext\0"
    pieces = (data[at : at + step] for at in range(0, len(data), step))
    while (skipped := parser.skip_to(b"mark")) is None:
        parser.feed(next(pieces))
    assert skipped == rest
    parser.feed(b"".join(pieces))
    assert parser.next_frame().body == b"next"


@pytest.mark.parametrize(
    ("version", "line", "headers"),
    [
        ("1.2", rb"a\cb:x\n\r\c\\n", {"a:b": "x\n\r:\\n"}),
        ("1.1", rb"a:x\n\r", {"a": "x\n\\r"}),
        ("1.0", rb"a: C:\new ", {"a": "C:\\new"}),
        ("1.2", rb"a: \t:b\ ", {"a": " \\t:b\\ "}),
        ("1.1", b"a:x\r", {"a": "x\r"}),
        ("1.2", b"a:1\na:2\nb:\nc", {"a": "1", "b": "", "c": ""}),
        ("1.2", b"a:\xc3\xa9\xff", {"a": "é\ufffd"}),
    ],
)
def test_headers_follow_the_rules_of_the_version(version, line, headers):
    assert parse(b"SEND\n%b\n\n\0" % line, version) == [("SEND", headers, b"")]


def test_connect_is_not_unescaped_but_stomp_is():
    frames = parse(b"CONNECT\npasscode:a\\cb\n\n\0STOMP\npasscode:a\\cb\n\n\0", "1.0")
    assert [headers["passcode"] for _, headers, _ in frames] == ["a\\cb", "a:b"]


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"POST / HTTP/1.1\r\nHost: x\r\n\r\n", "Unknown STOMP action"),
        (b"SEND\na:b\0", "ends before the empty line"),
        (b"SEND\ncontent-length:-1\n\n", "not a number"),
        (b"SEND\ncontent-length:1\n\nab", "not followed by NUL"),
        (b"SEND\ncontent-length:%d\n\n" % (limits.BODY_BYTES_MAX + 1), "body of a frame exceeds"),
        (b"SEND\n" + b"a:b\n" * (limits.HEADERS_MAX + 1) + b"\n", "1000 headers"),
        (b"SEND\na:" + b"x" * limits.HEAD_BYTES_MAX, "headers of a frame exceed"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_input_is_refused_before_the_frame_is_complete(data, error):
    with pytest.raises(FatalError, match=error):
        parse(data)


def test_limits_are_inclusive_and_lower_before_the_login():
    largest = b"x" * limits.BODY_BYTES_MAX
    assert parse(b"SEND\n\n%b\0" % largest, step=1 << 16)[0][2] == largest
    with pytest.raises(FatalError, match="body of a frame exceeds"):
        parse(b"SEND\n\n%bx\0" % largest)
    for start in (b"CONNECT\n", b"CONNECT\n\nx"):
        with pytest.raises(FatalError, match=f"{limits.LOGIN_BYTES_MAX} bytes"):
            parse(start + b"x" * limits.LOGIN_BYTES_MAX, is_trusted=False)


def test_heartbeats_take_no_memory():
    parser = FrameParser()
    parser.feed(b"\n" * 100_000)
    assert (parser.next_frame(), parser.size) == (None, 0)


_TEXT = st.text(st.sampled_from("a:\\\n\rnc é"), max_size=6)


@given(st.dictionaries(_TEXT, _TEXT, max_size=4), st.sampled_from(["1.1", "1.2"]))
def test_an_encoded_frame_is_parsed_back(headers, version):
    data = encode_frame("SEND", headers, b"body", Version(version))
    assert parse(data, version) == [("SEND", headers, b"body")]


@pytest.mark.parametrize("version", Version)
def test_a_header_cannot_end_its_line_or_its_frame(version):
    data = encode_frame("SEND", {"a:\nb": "1\n\n\0SEND\nc:\ud800"}, b"", version)
    ((_, headers, body),) = parse(data, version)
    assert (len(headers), body) == (1, b"")


@pytest.mark.parametrize("text", ["", "1.5", "1_0", "٢", "2147483648", "9" * 5_000])
def test_a_number_must_be_a_decimal_integer_that_fits(text):
    assert Frame("SEND", {"n": "-2147483648"}).number("n", 0, bits=32) == -(1 << 31)
    with pytest.raises(StompError, match="32-bit integer"):
        Frame("SEND", {"n": text}).number("n", 0, bits=32)
