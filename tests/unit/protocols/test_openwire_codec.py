"""Checks OpenWire's codecs, against each other and against frames of the Java client."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.base.filters.java_values import JavaShort
from node.base.work.steps import completed
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.message import Message, Nested
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire import message_codec as fast
from node.protocols.activemq.openwire.command_codec import STRUCTURES, decode_frame, encode_frame
from node.protocols.activemq.openwire.errors import MalformedFrame
from node.protocols.activemq.openwire.java_text import decode_java, encode_java, from_utf8, to_utf8
from node.protocols.activemq.openwire.primitive_maps import (
    NESTING_MAX,
    VALUES_MAX,
    read_map,
    write_map,
)
from tests.fuzz.openwire import check_frame

QUEUE = Destination(Kind.QUEUE, "q")
PRODUCER, CONSUMER = c.ProducerId("c", value=3, session=2), c.ConsumerId("c", session=2, value=4)
# OpenWireFormat of activemq-client 6.3.3 has written these frames.
JAVA_FRAMES = {
    c.TextMessage(
        PRODUCER,
        c.WireQueue("q"),
        c.LocalTransactionId(8, c.ConnectionId("c")),
        message_id=c.MessageId(None, PRODUCER, 7),
        group_id="g",
        group_sequence=13,
        correlation_id="r",
        is_persistent=True,
        expiration_ms=12,
        priority=6,
        reply_to=c.WireTempQueue("c:1"),
        timestamp_ms=11,
        jms_type="t",
        content=b"\0\0\0\x08" + encode_java("é😀"),
        properties=write_map({"n": JavaShort(9)}),
        command_id=5,
        wants_response=True,
    ): (
        "000000cc1c0000000501017b0100016300000000000000030000000000000002016401000171016f00000000"
        "0000000801780100016300016e00017b01000163000000000000000300000000000000020000000000000007"
        "000000000000000000010001670000000d0100017201000000000000000c060166010003633a310000000000"
        "00000b01000174010000000c00000008c3a9eda0bdedb880010000000a0000000100016e0400090000000000"
        "0000000000000000000000000000000000000000000000000000000000000000"
    ),
    c.MessageAck(
        c.WireTopic("t"),
        consumer=CONSUMER,
        ack_type=c.AckType.POISON,
        last=c.MessageId(None, PRODUCER, 7, 9),
        count=2,
        poison_cause=c.Throwable("java.lang.Throwable", "why"),
    ): (
        "0000006f16000000000001650100017400017a01000163000000000000000200000000000000040100016e00"
        "017b010001630000000000000003000000000000000200000000000000070000000000000009000000020101"
        "00136a6176612e6c616e672e5468726f7761626c65010003776879"
    ),
    c.OpenConsumer(
        CONSUMER,
        destination=c.WireTopic("t"),
        prefetch=10,
        selector="a",
        client_id="i",
        subscription_name="s",
        is_exclusive=True,
        priority=3,
    ): (
        "00000042050000000000017a0100016300000000000000020000000000000004000165010001740000000a00"
        "0000000001000161010001690100017300010003000000000000"
    ),
    c.OpenConnection(
        c.ConnectionId("c"), "i", "p", "u", is_client_master=True, is_fault_tolerant=True
    ): ("0000001f03000000000001780100016301000169010001700100017500000001010000"),
}


def dispatched(message, tag=5):
    identity = fast.wire_identity(message.message_id, tag)
    return decode_frame(
        completed(fast.dispatch_steps(b"\0", message, identity, tag, 0))[4:]
    ).message


def nested_list(depth):
    return b"\x0c\0\0\0\x01" * (depth - 1) + b"\x0c\0\0\0\0"


@pytest.mark.parametrize("command", JAVA_FRAMES, ids=c.name_of)
def test_both_codecs_agree_with_the_java_client(command):
    frame = bytes.fromhex(JAVA_FRAMES[command])
    assert (decode_frame(frame[4:]), encode_frame(command)) == (command, frame)
    assert check_frame(frame[4:])


def test_java_writes_nul_and_supplementary_characters_in_its_own_way():
    assert encode_java("a\0é😀") == b"a\xc0\x80\xc3\xa9\xed\xa0\xbd\xed\xb8\x80"
    assert to_utf8(encode_java("a\0é😀")) == "a\0é😀".encode()
    assert decode_java("😀".encode()) == "😀"
    assert from_utf8(b"a\xff") == "a\ufffd".encode()


@given(st.lists(st.sampled_from([0, 0x41, 0xE9, 0x20AC, 0xD83D, 0xDE00, 0xFFFF])))
def test_every_java_string_survives_its_stored_form(units):
    written = b"".join(chr(u).encode(errors="surrogatepass") if u else b"\xc0\x80" for u in units)
    assert from_utf8(to_utf8(written)) == encode_java(decode_java(written)) == written


@pytest.mark.parametrize("kind", STRUCTURES.values())
def test_a_structure_is_read_back_and_refused_if_it_is_cut_or_extended(kind):
    payload = encode_frame(kind())[4:]
    assert decode_frame(payload) == kind()
    for damaged in (*(payload[:end] for end in range(len(payload))), payload + b"\0"):
        with pytest.raises(MalformedFrame):
            decode_frame(damaged)


def test_structures_have_bounded_depth_and_the_expected_types():
    deep = c.BrokerInfo()
    for _ in range(10):
        deep = c.BrokerInfo(peers=(deep,))
    cases = [
        (deep, "nested more than"),
        (c.BrokerInfo(peers=(None,) * 17), "17 elements"),
        (c.SessionInfo(c.WireQueue("q")), "WireQueue stands in the place of SessionId"),
    ]
    for structure, error in cases:
        with pytest.raises(MalformedFrame, match=error):
            decode_frame(encode_frame(structure)[4:])


def test_properties_have_bounded_depth_and_number():
    deepest = {"a": Nested(nested_list(NESTING_MAX))}
    assert read_map(write_map(deepest)) == deepest
    with pytest.raises(MalformedFrame, match="nested more than"):
        read_map(b"\0\0\0\x01\0\x01a" + nested_list(NESTING_MAX + 1))
    with pytest.raises(MalformedFrame, match=f"more than {VALUES_MAX} values"):
        read_map(b"\0\0\0\x01\0\x01a\x0c" + VALUES_MAX.to_bytes(4) + bytes(VALUES_MAX))


def test_values_that_a_client_could_not_parse_do_not_reach_it():
    properties = {"forged": Nested(b"\x0b\x7f"), "long": "x" * 70_000}
    for name in (" ", "\x01", "a,queue://", "?%"):
        reply_to = Destination(Kind.QUEUE, name)
        got = dispatched(Message(QUEUE, b"", properties=properties, reply_to=reply_to))
        assert got.reply_to is None
    assert read_map(got.properties) == properties
    assert dispatched(Message(QUEUE, correlation_id="é" * 70_000)).correlation_id.startswith("éé")


def test_only_an_id_of_a_jms_producer_identifies_its_message():
    expected = c.MessageId(None, c.ProducerId("ID:h-1:2", 4, 3), 9, 5)
    assert dispatched(Message(QUEUE, message_id="ID:h-1:2:3:4:9")).message_id == expected
    for text in ("order-1", "1:2", "a:1:2:03", "a:1:2:٣", f"a:1:2:{1 << 63}"):
        one, other = (dispatched(Message(QUEUE, message_id=text), t).message_id for t in (1, 2))
        assert one.text == other.text == text
        assert one.producer != other.producer


def test_a_remembered_head_is_not_taken_for_another():
    heads = fast.HeadCache(fast.read_message_head)
    for number in [*range(300), *range(300)]:
        producer, name = c.ProducerId("c", number % 7, 1), "q" * (1 + number % 6) + str(number)
        message = c.TextMessage(producer, c.WireQueue(name), message_id=c.MessageId(None, producer))
        head, _ = heads.read(encode_frame(message)[4:])
        assert (head.destination.name, head.id_prefix) == (name, f"c:1:{number % 7}:")


@pytest.mark.parametrize(
    "fields",
    [
        {"group_sequence": 1},
        {"correlation_id": ""},
        {"original_transaction": c.LocalTransactionId(1)},
        {"structure": c.ConnectionId()},
        {"target_consumer": c.ConsumerId("c")},
        {"broker_path": (c.BrokerId("b"),), "user_id": "ada"},
        {"cluster": (), "is_compressed": True},
    ],
)
def test_the_hand_written_codec_reads_rare_fields(fields):
    message = c.MapMessage(message_id=c.MessageId("t", c.ProducerId("c")), content=b"x")
    assert check_frame(encode_frame(replace(message, **fields))[4:])
