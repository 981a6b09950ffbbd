"""Checks the parsing of Redis requests, names and patterns."""

from random import Random

import pytest

from node.base.filters.globs import compile_pattern
from node.protocols.redis.handlers import CommandError
from node.protocols.redis.names import KEY_BYTES_MAX, key_of, name_of
from node.protocols.redis.parser import COMMAND_BYTES_MAX, CommandParser, ProtocolError
from tests.fuzz.redis import parse_all
from tests.simulation.redis.harness import encode_command


def test_commands_survive_any_content_and_any_read_boundaries():
    random = Random(1)
    values = (b"", b"x", b"\r\n", b"\r", b"$1\r\nx", b"*1", b"y" * 20_000, b"z" * 100)
    weights = (9, 50, 1, 1, 1, 1, 0.2, 50)
    commands = [random.choices(values, weights, k=random.randint(1, 6)) for _ in range(1_500)]
    commands.append([b"id"] * 3_000)
    data = b"".join(encode_command(*command) for command in commands)
    for size in (len(data), 50_000, 997):
        assert parse_all([data[at : at + size] for at in range(0, len(data), size)]) == (
            commands,
            "",
        )


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"*x\r\n", "invalid multibulk length"),
        (b"*2147483647\r\n", "invalid multibulk length"),
        (b"*1\r\n*1\r\n", "expected '$', got '*'"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*2\r\n$1\r\nx\r\n$%d\r\n" % COMMAND_BYTES_MAX, "invalid bulk length"),
        (b"*1\r\n$1\r\nxyz\r\n", "expected CRLF after a bulk string"),
        (b"*" + b"1" * 70_000, "too big mbulk count string"),
        (b"x" * 70_000, "too big inline request"),
        (b'ECHO "a\r\n', "unbalanced quotes in request"),
        (b"ECHO 'a'b\r\n", "unbalanced quotes in request"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_input_is_refused_after_the_commands_before_it(data, error):
    assert parse_all([encode_command("PING") + data]) == ([[b"PING"]], error)


@pytest.mark.parametrize("data", [b"*11\r\n", b"*1\r\n$16385\r\n"])
def test_the_limits_are_lower_before_the_login(data):
    assert parse_all([data]) == ([], "")
    parser = CommandParser()
    parser.feed(data)
    with pytest.raises(ProtocolError, match="unauthenticated"):
        parser.parse(is_trusted=False)


def test_inline_commands_have_quotes_and_escapes():
    data = b"\r\n  a \"b \\x41\\n\" 'c\\'\\n' d\"e\" ''\r\nPING\n"
    assert parse_all([data]) == ([[b"a", b"b A\n", b"c'\\n", b"de", b""], [b"PING"]], "")


def test_every_key_has_a_name_of_its_own():
    short = [b"a", b"", b"a:b/c", b"_a", b"a.esc", b"\xff", b"\xc3\xbf", b"\0b", b"\0b\xc3\xbf"]
    long = [b"k" * 300, b"k" * KEY_BYTES_MAX, b"\xff" * KEY_BYTES_MAX]
    assert len({name_of(key) for key in short + long}) == len(short + long)
    assert [key_of(name_of(key)) for key in short + long] == short + [None] * len(long)
    with pytest.raises(CommandError, match="1024 bytes"):
        name_of(b"k" * (KEY_BYTES_MAX + 1))


@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [
        (b"h?l*o", b"h\nllo", b"hlo"),
        (b"*a*b", b"bab", b"aba"),
        (b"[^c-a]x", b"dx", b"bx"),
        (b"\\*[\\]]", b"*]", b"a]"),
        (b"[ab", b"b", b"[ab"),
        (b"a*" * 40 + b"b", b"a" * 900 + b"b", b"a" * 900),
    ],
    ids=["wildcards", "stars", "range", "escapes", "unclosed", "backtracking"],
)
def test_patterns_match_as_in_redis(pattern, matching, other):
    assert compile_pattern(pattern).fullmatch(matching)
    assert not compile_pattern(pattern).fullmatch(other)
