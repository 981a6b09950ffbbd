"""Lists the methods of AMQP 0-9-1 and RabbitMQ's extensions, with their fields in wire order."""

from __future__ import annotations

from dataclasses import field

from node.protocols.amqp.method_codec import AmqpMethod, Long, LongLong, Octet, Short, Table


class ConnectionStart(AmqpMethod, name="connection.start", ids=(10, 10)):
    version_major: Octet = 0
    version_minor: Octet = 0
    server_properties: Table = field(default_factory=dict)
    mechanisms: bytes = b""
    locales: bytes = b""


class ConnectionStartOk(AmqpMethod, name="connection.start-ok", ids=(10, 11)):
    client_properties: Table = field(default_factory=dict)
    mechanism: str = ""
    response: bytes = b""
    locale: str = ""


class ConnectionTune(AmqpMethod, name="connection.tune", ids=(10, 30)):
    channel_max: Short = 0
    frame_max: Long = 0
    heartbeat: Short = 0


class ConnectionTuneOk(AmqpMethod, name="connection.tune-ok", ids=(10, 31)):
    channel_max: Short = 0
    frame_max: Long = 0
    heartbeat: Short = 0


class ConnectionOpen(AmqpMethod, name="connection.open", ids=(10, 40)):
    virtual_host: str = ""
    capabilities: str = ""
    insist: bool = False


class ConnectionOpenOk(AmqpMethod, name="connection.open-ok", ids=(10, 41)):
    known_hosts: str = ""


class ConnectionClose(AmqpMethod, name="connection.close", ids=(10, 50)):
    reply_code: Short = 0
    reply_text: str = ""
    class_id: Short = 0
    method_id: Short = 0


class ConnectionCloseOk(AmqpMethod, name="connection.close-ok", ids=(10, 51)):
    pass


class ConnectionBlocked(AmqpMethod, name="connection.blocked", ids=(10, 60)):
    reason: str = ""


class ConnectionUnblocked(AmqpMethod, name="connection.unblocked", ids=(10, 61)):
    pass


class ConnectionUpdateSecret(AmqpMethod, name="connection.update-secret", ids=(10, 70)):
    new_secret: bytes = b""
    reason: str = ""


class ConnectionUpdateSecretOk(AmqpMethod, name="connection.update-secret-ok", ids=(10, 71)):
    pass


class ChannelOpen(AmqpMethod, name="channel.open", ids=(20, 10)):
    out_of_band: str = ""


class ChannelOpenOk(AmqpMethod, name="channel.open-ok", ids=(20, 11)):
    channel_id: bytes = b""


class ChannelFlow(AmqpMethod, name="channel.flow", ids=(20, 20)):
    active: bool = False


class ChannelFlowOk(AmqpMethod, name="channel.flow-ok", ids=(20, 21)):
    active: bool = False


class ChannelClose(AmqpMethod, name="channel.close", ids=(20, 40)):
    reply_code: Short = 0
    reply_text: str = ""
    class_id: Short = 0
    method_id: Short = 0


class ChannelCloseOk(AmqpMethod, name="channel.close-ok", ids=(20, 41)):
    pass


class AccessRequest(AmqpMethod, name="access.request", ids=(30, 10)):
    realm: str = ""
    exclusive: bool = False
    passive: bool = False
    active: bool = False
    write: bool = False
    read: bool = False


class AccessRequestOk(AmqpMethod, name="access.request-ok", ids=(30, 11)):
    ticket: Short = 0


class ExchangeDeclare(AmqpMethod, name="exchange.declare", ids=(40, 10)):
    ticket: Short = 0
    exchange: str = ""
    type: str = ""
    passive: bool = False
    durable: bool = False
    auto_delete: bool = False
    internal: bool = False
    nowait: bool = False
    arguments: Table = field(default_factory=dict)


class ExchangeDeclareOk(AmqpMethod, name="exchange.declare-ok", ids=(40, 11)):
    pass


class ExchangeDelete(AmqpMethod, name="exchange.delete", ids=(40, 20)):
    ticket: Short = 0
    exchange: str = ""
    if_unused: bool = False
    nowait: bool = False


class ExchangeDeleteOk(AmqpMethod, name="exchange.delete-ok", ids=(40, 21)):
    pass


class ExchangeBind(AmqpMethod, name="exchange.bind", ids=(40, 30)):
    ticket: Short = 0
    destination: str = ""
    source: str = ""
    routing_key: str = ""
    nowait: bool = False
    arguments: Table = field(default_factory=dict)


class ExchangeBindOk(AmqpMethod, name="exchange.bind-ok", ids=(40, 31)):
    pass


class ExchangeUnbind(AmqpMethod, name="exchange.unbind", ids=(40, 40)):
    ticket: Short = 0
    destination: str = ""
    source: str = ""
    routing_key: str = ""
    nowait: bool = False
    arguments: Table = field(default_factory=dict)


class ExchangeUnbindOk(AmqpMethod, name="exchange.unbind-ok", ids=(40, 51)):
    pass


class QueueDeclare(AmqpMethod, name="queue.declare", ids=(50, 10)):
    ticket: Short = 0
    queue: str = ""
    passive: bool = False
    durable: bool = False
    exclusive: bool = False
    auto_delete: bool = False
    nowait: bool = False
    arguments: Table = field(default_factory=dict)


class QueueDeclareOk(AmqpMethod, name="queue.declare-ok", ids=(50, 11)):
    queue: str = ""
    message_count: Long = 0
    consumer_count: Long = 0


class QueueBind(AmqpMethod, name="queue.bind", ids=(50, 20)):
    ticket: Short = 0
    queue: str = ""
    exchange: str = ""
    routing_key: str = ""
    nowait: bool = False
    arguments: Table = field(default_factory=dict)


class QueueBindOk(AmqpMethod, name="queue.bind-ok", ids=(50, 21)):
    pass


class QueuePurge(AmqpMethod, name="queue.purge", ids=(50, 30)):
    ticket: Short = 0
    queue: str = ""
    nowait: bool = False


class QueuePurgeOk(AmqpMethod, name="queue.purge-ok", ids=(50, 31)):
    message_count: Long = 0


class QueueDelete(AmqpMethod, name="queue.delete", ids=(50, 40)):
    ticket: Short = 0
    queue: str = ""
    if_unused: bool = False
    if_empty: bool = False
    nowait: bool = False


class QueueDeleteOk(AmqpMethod, name="queue.delete-ok", ids=(50, 41)):
    message_count: Long = 0


class QueueUnbind(AmqpMethod, name="queue.unbind", ids=(50, 50)):
    ticket: Short = 0
    queue: str = ""
    exchange: str = ""
    routing_key: str = ""
    arguments: Table = field(default_factory=dict)


class QueueUnbindOk(AmqpMethod, name="queue.unbind-ok", ids=(50, 51)):
    pass


class BasicQos(AmqpMethod, name="basic.qos", ids=(60, 10)):
    prefetch_size: Long = 0
    prefetch_count: Short = 0
    is_global: bool = False


class BasicQosOk(AmqpMethod, name="basic.qos-ok", ids=(60, 11)):
    pass


class BasicConsume(AmqpMethod, name="basic.consume", ids=(60, 20)):
    ticket: Short = 0
    queue: str = ""
    consumer_tag: str = ""
    no_local: bool = False
    no_ack: bool = False
    exclusive: bool = False
    nowait: bool = False
    arguments: Table = field(default_factory=dict)


class BasicConsumeOk(AmqpMethod, name="basic.consume-ok", ids=(60, 21)):
    consumer_tag: str = ""


class BasicCancel(AmqpMethod, name="basic.cancel", ids=(60, 30)):
    consumer_tag: str = ""
    nowait: bool = False


class BasicCancelOk(AmqpMethod, name="basic.cancel-ok", ids=(60, 31)):
    consumer_tag: str = ""


class BasicPublish(AmqpMethod, name="basic.publish", ids=(60, 40)):
    ticket: Short = 0
    exchange: str = ""
    routing_key: str = ""
    mandatory: bool = False
    immediate: bool = False


class BasicReturn(AmqpMethod, name="basic.return", ids=(60, 50)):
    reply_code: Short = 0
    reply_text: str = ""
    exchange: str = ""
    routing_key: str = ""


class BasicDeliver(AmqpMethod, name="basic.deliver", ids=(60, 60)):
    consumer_tag: str = ""
    delivery_tag: LongLong = 0
    redelivered: bool = False
    exchange: str = ""
    routing_key: str = ""


class BasicGet(AmqpMethod, name="basic.get", ids=(60, 70)):
    ticket: Short = 0
    queue: str = ""
    no_ack: bool = False


class BasicGetOk(AmqpMethod, name="basic.get-ok", ids=(60, 71)):
    delivery_tag: LongLong = 0
    redelivered: bool = False
    exchange: str = ""
    routing_key: str = ""
    message_count: Long = 0


class BasicGetEmpty(AmqpMethod, name="basic.get-empty", ids=(60, 72)):
    cluster_id: str = ""


class BasicAck(AmqpMethod, name="basic.ack", ids=(60, 80)):
    delivery_tag: LongLong = 0
    multiple: bool = False


class BasicReject(AmqpMethod, name="basic.reject", ids=(60, 90)):
    delivery_tag: LongLong = 0
    requeue: bool = False


class BasicRecoverAsync(AmqpMethod, name="basic.recover-async", ids=(60, 100)):
    requeue: bool = False


class BasicRecover(AmqpMethod, name="basic.recover", ids=(60, 110)):
    requeue: bool = False


class BasicRecoverOk(AmqpMethod, name="basic.recover-ok", ids=(60, 111)):
    pass


class BasicNack(AmqpMethod, name="basic.nack", ids=(60, 120)):
    delivery_tag: LongLong = 0
    multiple: bool = False
    requeue: bool = False


class ConfirmSelect(AmqpMethod, name="confirm.select", ids=(85, 10)):
    nowait: bool = False


class ConfirmSelectOk(AmqpMethod, name="confirm.select-ok", ids=(85, 11)):
    pass


class TxSelect(AmqpMethod, name="tx.select", ids=(90, 10)):
    pass


class TxSelectOk(AmqpMethod, name="tx.select-ok", ids=(90, 11)):
    pass


class TxCommit(AmqpMethod, name="tx.commit", ids=(90, 20)):
    pass


class TxCommitOk(AmqpMethod, name="tx.commit-ok", ids=(90, 21)):
    pass


class TxRollback(AmqpMethod, name="tx.rollback", ids=(90, 30)):
    pass


class TxRollbackOk(AmqpMethod, name="tx.rollback-ok", ids=(90, 31)):
    pass
