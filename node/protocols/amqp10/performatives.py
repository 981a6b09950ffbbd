"""Defines the frame bodies of AMQP 1.0 and their parts, under the specification's names."""

from __future__ import annotations

from dataclasses import field
from typing import Any

from node.protocols.amqp10.composites import U8, U16, U32, U64, Composite, Fields, Name, Names
from node.protocols.amqp10.errors import Amqp10Error

UINT_MAX = 0xFFFF_FFFF
SENDER = False
RECEIVER = True
SENDS_UNSETTLED, SENDS_SETTLED, SENDS_MIXED = range(3)
SETTLES_FIRST, SETTLES_SECOND = range(2)
_DESCRIPTION_BYTES_MAX = 360  # An error must fit into the smallest frame, of 512 bytes.


class Error(Composite, code=0x1D, name="error"):
    """Explains why an endpoint has ended, or why a message is rejected."""

    condition: Name
    description: str | None = None
    info: Fields = field(default_factory=dict)

    @classmethod
    def of(cls, error: Amqp10Error) -> Error:
        text = error.text.encode(errors="replace")[:_DESCRIPTION_BYTES_MAX].decode(errors="ignore")
        return cls(condition=error.condition, description=text, info=error.info)


# --- delivery states and transactions


class Received(Composite, code=0x23, name="received"):
    """Reports how much of a message has arrived. It is not an outcome."""

    section_number: U32
    section_offset: U64


class Accepted(Composite, code=0x24, name="accepted"):
    """Reports that a message has been stored or processed."""


class Rejected(Composite, code=0x25, name="rejected"):
    """Reports that a message cannot be processed."""

    error: Error | None = None


class Released(Composite, code=0x26, name="released"):
    """Reports that nothing was done with a message."""


class Modified(Composite, code=0x27, name="modified"):
    """Releases a message with changes."""

    delivery_failed: bool = False
    undeliverable_here: bool = False
    message_annotations: Fields = field(default_factory=dict)


class Declare(Composite, code=0x31, name="declare"):
    """Asks a coordinator to begin a transaction."""

    global_id: Any = None


class Discharge(Composite, code=0x32, name="discharge"):
    """Asks a coordinator to commit or to roll back."""

    txn_id: bytes
    fail: bool = False


class Declared(Composite, code=0x33, name="declared"):
    """Answers `Declare`."""

    txn_id: bytes


Outcome = Accepted | Rejected | Released | Modified


class TransactionalState(Composite, code=0x34, name="transactional-state"):
    """Makes a transfer or an outcome part of a transaction."""

    txn_id: bytes
    outcome: Outcome | None = None


DeliveryState = Outcome | Received | Declared | TransactionalState
ACCEPTED = Accepted()
RELEASED = Released()
DELIVERY_FAILED = Modified(delivery_failed=True)
OUTCOMES = tuple(kind.DESCRIPTOR for kind in (Accepted, Rejected, Released, Modified))

# --- termini


class Source(Composite, code=0x28, name="source"):
    """Describes where the messages of a link come from."""

    address: str | None = None
    durable: U32 = 0
    expiry_policy: Name = "session-end"
    timeout: U32 = 0
    dynamic: bool = False
    dynamic_node_properties: Fields = field(default_factory=dict)
    distribution_mode: Name | None = None
    filter: Fields = field(default_factory=dict)
    default_outcome: Outcome | None = None
    outcomes: Names = ()
    capabilities: Names = ()


class Target(Composite, code=0x29, name="target"):
    """Describes where the messages of a link go."""

    address: str | None = None
    durable: U32 = 0
    expiry_policy: Name = "session-end"
    timeout: U32 = 0
    dynamic: bool = False
    dynamic_node_properties: Fields = field(default_factory=dict)
    capabilities: Names = ()


class Coordinator(Composite, code=0x30, name="coordinator"):
    """Is the target of a link that controls transactions."""

    capabilities: Names = ()


# --- frames


class Open(Composite, code=0x10, name="open"):
    """Negotiates a connection."""

    container_id: str
    hostname: str | None = None
    max_frame_size: U32 = UINT_MAX
    channel_max: U16 = 0xFFFF
    idle_time_out: U32 | None = None
    outgoing_locales: Names = ()
    incoming_locales: Names = ()
    offered_capabilities: Names = ()
    desired_capabilities: Names = ()
    properties: Fields = field(default_factory=dict)


class Begin(Composite, code=0x11, name="begin"):
    """Begins a session on a channel."""

    remote_channel: U16 | None = None
    next_outgoing_id: U32
    incoming_window: U32
    outgoing_window: U32
    handle_max: U32 = UINT_MAX
    offered_capabilities: Names = ()
    desired_capabilities: Names = ()
    properties: Fields = field(default_factory=dict)


class Attach(Composite, code=0x12, name="attach"):
    """Attaches a link to a session. `role` is that of the frame's sender."""

    name: str
    handle: U32
    role: bool
    snd_settle_mode: U8 = SENDS_MIXED
    rcv_settle_mode: U8 = SETTLES_FIRST
    source: Source | None = None
    target: Target | Coordinator | None = None
    unsettled: Any = None
    incomplete_unsettled: bool = False
    initial_delivery_count: U32 | None = None
    max_message_size: U64 | None = None
    offered_capabilities: Names = ()
    desired_capabilities: Names = ()
    properties: Fields = field(default_factory=dict)


class Flow(Composite, code=0x13, name="flow"):
    """Updates the windows of a session, and the credit of a link if it has a handle."""

    next_incoming_id: U32 | None = None
    incoming_window: U32
    next_outgoing_id: U32
    outgoing_window: U32
    handle: U32 | None = None
    delivery_count: U32 | None = None
    link_credit: U32 | None = None
    available: U32 | None = None
    drain: bool = False
    echo: bool = False
    properties: Fields = field(default_factory=dict)


class Transfer(Composite, code=0x14, name="transfer"):
    """Precedes a message, or a part of one."""

    handle: U32
    delivery_id: U32 | None = None
    delivery_tag: bytes | None = None
    message_format: U32 | None = None
    settled: bool = False
    more: bool = False
    rcv_settle_mode: U8 | None = None
    state: DeliveryState | None = None
    resume: bool = False
    aborted: bool = False
    batchable: bool = False


class Disposition(Composite, code=0x15, name="disposition"):
    """Changes the state of a range of deliveries."""

    role: bool
    first: U32
    last: U32 | None = None
    settled: bool = False
    state: DeliveryState | None = None
    batchable: bool = False


class Detach(Composite, code=0x16, name="detach"):
    """Detaches a link. With `closed`, its termini end too."""

    handle: U32
    closed: bool = False
    error: Error | None = None


class End(Composite, code=0x17, name="end"):
    """Ends a session."""

    error: Error | None = None


class Close(Composite, code=0x18, name="close"):
    """Closes a connection."""

    error: Error | None = None


class SaslMechanisms(Composite, code=0x40, name="sasl-mechanisms"):
    """Offers the ways to log in."""

    sasl_server_mechanisms: Names


class SaslInit(Composite, code=0x41, name="sasl-init"):
    """Selects a mechanism."""

    mechanism: Name
    initial_response: bytes | None = None
    hostname: str | None = None


class SaslChallenge(Composite, code=0x42, name="sasl-challenge"):
    """Asks the client for a response."""

    challenge: bytes


class SaslResponse(Composite, code=0x43, name="sasl-response"):
    """Answers a challenge."""

    response: bytes


class SaslOutcome(Composite, code=0x44, name="sasl-outcome"):
    """Ends the login."""

    code: U8
    additional_data: bytes | None = None
