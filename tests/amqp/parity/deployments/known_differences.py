"""The accepted differences from RabbitMQ. None loses, strands or exposes a message that it keeps.

A difference that would put a message elsewhere is avoided, by changing the step for both brokers,
so that the rest of the deployment can be compared. One in a detail is tolerated. Each function
quotes the manual.
"""

from dataclasses import replace

from tests.amqp.parity.deployments.management_client import Refused
from tests.amqp.parity.deployments.player import AMQP, AMQP10, NATIVE, Fetch
from tests.amqp.parity.deployments.situation import LENGTH_LIMITS, REQUEUES
from tests.deployments import model as m

_REJECTING = {"reject-publish", "reject-publish-dlx"}
_AVOIDED = []
_TOLERATED = []
QUOTATIONS = ["Further at-least-once dead letters wait in their source"]


def avoiding(planned, now):
    """Returns the steps to play in place of a planned one."""
    steps = [planned]
    for kind, avoid in _AVOIDED:
        steps = _replaced(steps, kind, avoid, now)
    return steps


def _replaced(steps, kind, avoid, now):
    """Is lazy, so that a function sees the effect of the steps that another has inserted."""
    for step in steps:
        yield from avoid(step, now) if isinstance(step, kind) else [step]


def is_known(difference, now):
    return any(
        fields.intersection(difference.path) and applies(difference, now)
        for fields, applies in _TOLERATED
    )


def is_laxer_declaration(observation):
    """quorumq accepts most arguments of another type of queue, so it is not sent those."""
    return isinstance(observation.step, m.DeclareQueue) and isinstance(observation.answer, Refused)


def is_overfilled_by_retries(counts, now):
    """RabbitMQ retries all waiting dead letters at once, before their target can report that it is
    full again. quorumq keeps the excess in the source, so later steps cannot be compared."""
    queues = counts.keys() & now.counts.keys()
    retried = sum(
        now.counts[one].waiting_dead_letters - counts[one].waiting_dead_letters for one in queues
    )
    return retried > 1 and any(
        sum(counts[one]) > sum(now.counts[one]) and counts[one].ready > now.capacity(one) + 1
        for one in queues
        if _is_rejecting_quorum_queue(one, now)
    )


def _avoids(step_class, quotation):
    QUOTATIONS.append(quotation)
    return lambda function: _AVOIDED.append((step_class, function))


def _tolerates(fields, quotation):
    QUOTATIONS.append(quotation)
    return lambda function: _TOLERATED.append((set(fields), function))


@_avoids(m.Revoke, "needs a right on the queue, not on `amq.default`")
def _right_to_write_to_a_queue(step, now):
    """RabbitMQ lets the user publish all the same."""
    if step.right == "read" or not step.resource.startswith("q"):
        yield step


@_avoids(m.Revoke, "Revoking a right ends the consumers that need it")
def _revoked_consumer(step, now):
    """RabbitMQ goes on delivering to it."""
    for consumer in now.consumers_of(step.resource):
        if consumer.is_restricted and step.right == "read":
            yield m.Disconnect(consumer.consumer)
    yield step


@_avoids(m.Publish, "is refused if its message would pass through an exchange that is denied")
def _denied_exchange_on_the_way(step, now):
    """RabbitMQ has no deny entries, and checks the right to the first exchange only."""
    may_pass = step.exchange and now.unwritable and step.exchange not in now.unwritable
    yield replace(step, is_restricted=False) if may_pass else step


@_avoids(m.Publish, "`x-max-length-bytes` counts only the body")
def _size_of_an_amqp10_message(step, now):
    """RabbitMQ counts the encoded sections, so its queue is full sooner."""
    is_limited = any(0 < limit < 1000 for limit in now.values_ever("max-length-bytes"))
    yield replace(step, protocol=AMQP) if is_limited and step.protocol == AMQP10 else step


@_avoids(m.Publish, "Messages expire anywhere in a replicated queue, not only at its head")
def _expiry_behind_the_head(step, now):
    """RabbitMQ counts the expired message for longer, but never delivers it."""
    blocked = [queue for queue in now.possible_targets(step) if now.counts[queue].ready]
    if blocked and step.properties.get("ttl_ms") == 0:
        step = replace(step, properties=step.properties | {"ttl_ms": 3_600_000})
    if not any(now.setting(queue, "message-ttl") == 0 for queue in blocked):
        yield step


@_avoids(
    m.Publish, "A quorum queue with `reject-publish` refuses the first message beyond its limit"
)
def _one_message_beyond_the_limit(step, now):
    """RabbitMQ accepts that one. The publisher learns of the refusal."""
    if not any(_is_exactly_full(queue, now) for queue in now.possible_targets(step)):
        yield step


def _is_exactly_full(queue, now):
    length = now.counts[queue].ready + now.counts[queue].waiting_dead_letters
    return _is_rejecting_quorum_queue(queue, now) and length == now.capacity(queue)


def _is_rejecting_quorum_queue(queue, now):
    return (now.type_of(queue), now.setting(queue, "overflow")) == ("quorum", "reject-publish")


@_avoids(m.Publish, "is full or refuses a message aborts all of it")
def _partial_transaction(step, now):
    """Both brokers fail the commit, but RabbitMQ keeps the copies for other queues."""
    modes = {now.setting(queue, "overflow") for queue in now.possible_targets(step)}
    yield replace(step, transaction="") if modes & _REJECTING else step


@_avoids(
    m.Subscribe | Fetch, "A deny entry also covers the queues that receive the denied messages"
)
def _reach_of_a_denial(step, now):
    """RabbitMQ lets the user read them there."""
    is_open = step.queue not in now.unreadable and now.may_have_a_route(step.queue)
    yield replace(step, is_restricted=False) if is_open else step


@_avoids(Fetch, "`basic.get` works on a quorum queue with a single active consumer")
def _get_with_a_single_active_consumer(step, now):
    is_single = now.setting(step.queue, "single-active-consumer")
    if not (is_single and now.type_of(step.queue) == "quorum" and step.protocol == AMQP):
        yield step


@_avoids(
    m.DeclareQueue | m.SetPolicy, "Classic and quorum queues accept the same flags and arguments"
)
def _reject_publish_dlx_in_a_quorum_queue(step, now):
    """RabbitMQ drops the head instead."""
    if isinstance(step, m.DeclareQueue):
        if (step.type, step.arguments.get("x-overflow")) == ("quorum", "reject-publish-dlx"):
            step = replace(step, arguments=step.arguments | {"x-overflow": "drop-head"})
    elif step.definition.get("overflow") == "reject-publish-dlx":
        step = replace(step, apply_to="classic_queues")
    yield step


@_avoids(m.Publish, "A quorum queue interleaves its two priorities at other points")
def _high_priority_in_a_quorum_queue(step, now):
    """RabbitMQ also lets no message overtake a requeued one."""
    if step.properties.get("priority", 0) > 4 and "quorum" in now.values_ever("queue-type"):
        step = replace(step, properties=step.properties | {"priority": 4})
    yield step


@_avoids(m.Settle | m.Disconnect, "A requeued message keeps its place")
def _requeue_in_a_quorum_queue(step, now):
    """RabbitMQ puts it behind those requeued before, or last if there is no delivery limit."""
    queue = now.consumers[step.consumer].queue
    held = now.held[step.consumer]
    if now.type_of(queue) != "quorum":
        yield step
    elif isinstance(step, m.Disconnect):
        if not now.requeue_keeps_order(queue, held):
            yield m.Pause(step.consumer)
            yield from [m.Settle(step.consumer, "ack")] * len(held)
        yield step
    else:
        has_limit = now.setting(queue, "delivery-limit") != -1
        is_same = step.outcome not in REQUEUES or (
            has_limit and now.requeue_keeps_order(queue, held[:1])
        )
        yield step if is_same else replace(step, outcome="ack")


@_avoids(m.SetPolicy, "A policy's length limit and overflow mode take effect together")
def _limit_before_the_overflow_mode(step, now):
    """RabbitMQ's classic queue first drops its head to fit the new limit."""
    rest = {key: value for key, value in step.definition.items() if key not in LENGTH_LIMITS}
    has_messages = any(count.ready for count in now.counts.values())
    if has_messages and rest != step.definition and rest.get("overflow") in _REJECTING:
        yield replace(step, definition=rest)
    yield step


@_avoids(
    m.Publish | m.Subscribe, "With a limit of 0, a queue still accepts what a consumer has room for"
)
def _consumer_of_a_queue_without_room(step, now):
    """RabbitMQ's classic queue refuses every message."""
    if isinstance(step, m.Subscribe):
        queues = [step.queue]
    else:
        queues = filter(now.consumers_of, now.possible_targets(step))
    rejecting = [queue for queue in queues if now.setting(queue, "overflow") in _REJECTING]
    if not any(now.setting(queue, key) == 0 for queue in rejecting for key in LENGTH_LIMITS):
        yield step


@_avoids(Fetch, "finds nothing while it has an active consumer")
def _get_beside_the_active_consumer(step, now):
    """The messages stay for that consumer."""
    is_reserved = now.setting(step.queue, "single-active-consumer") and now.consumers_of(step.queue)
    if not (is_reserved and step.protocol == AMQP):
        yield step


@_avoids(m.Publish | m.Settle | m.Disconnect, "Messages expire anywhere in a replicated queue")
def _dead_letter_that_expires_behind_the_head(step, now):
    """The messages at the head are those from before a policy's TTL."""
    for queue, count in now.counts.items():
        if count.ready and now.setting(queue, "message-ttl") == 0 and now.may_have_a_route(queue):
            yield m.Purge(queue)
    yield step


@_avoids(m.Settle | m.Disconnect, "Messages expire anywhere in a replicated queue")
def _requeued_messages_that_expire_behind_the_head(step, now):
    """RabbitMQ counts them for longer, also towards a length limit, but never delivers them."""
    queue = now.consumers[step.consumer].queue
    held = now.held[step.consumer]
    if isinstance(step, m.Settle):
        differs = step.outcome in REQUEUES and _may_expire_behind_the_head(queue, held[:1], now)
        yield replace(step, outcome="ack") if differs else step
        return
    if _may_expire_behind_the_head(queue, held, now):
        yield m.Pause(step.consumer)
        yield from [m.Settle(step.consumer, "ack")] * len(held)
    yield step


def _may_expire_behind_the_head(queue, bodies, now):
    if now.type_of(queue) not in ("classic", "quorum"):
        return False
    if now.queues[queue].arguments.get("x-message-ttl") == 0:
        return False  # The head expires too.
    behind = set(bodies).intersection(now.requeued_with(queue, bodies)[1:])
    queue_ttl = now.setting(queue, "message-ttl")
    return any(0 in (queue_ttl, now.publication_of(one).properties.get("ttl_ms")) for one in behind)


@_avoids(m.Publish, "`x-max-priority` of 0 means no priorities")
def _priority_above_a_maximum_of_zero(step, now):
    """RabbitMQ takes that maximum for 1."""
    if step.properties.get("priority") and 0 in now.values_ever("max-priority"):
        step = replace(step, properties=step.properties | {"priority": 0})
    yield step


@_avoids(Fetch, "A single active consumer resumes at once if one of higher priority leaves")
def _brief_consumer_of_higher_priority(step, now):
    """RabbitMQ leaves the messages ready instead."""
    is_single = now.setting(step.queue, "single-active-consumer")
    outranks_holder = any(
        now.held[one.consumer] and one.arguments.get("x-priority", 0) < 0
        for one in now.consumers_of(step.queue)
    )
    if not (is_single and outranks_holder and now.type_of(step.queue) == "quorum"):
        yield step


def _delivery(difference, now):
    """Returns the consumer and RabbitMQ's message in which a difference lies."""
    _, consumer, index, *_ = difference.path
    return now.consumers[consumer], now.history[-1].messages[consumer][index]


def _is_dead_letter(difference, now):
    _, message = _delivery(difference, now)
    return "x-first-death-queue" in message.get("headers", message.get("annotations"))


@_tolerates(("redelivered", "first_acquirer"), "A dead letter does not start as `redelivered`")
def _deliveries_from_the_former_queue(difference, now):
    """RabbitMQ derives these flags from the count that it carries over."""
    return _is_dead_letter(difference, now)


@_tolerates(
    ("x-delivery-count", "delivery_count"),
    "includes every rejection, but not the times that the message",
)
def _count_from_the_former_queue(difference, now):
    """RabbitMQ does not count `undeliverable-here` without `delivery-failed`."""
    return _is_dead_letter(difference, now)


@_tolerates(("ttl", "expiration"), "never shows its former TTL as a property")
def _ttl_of_a_dead_letter(difference, now):
    """RabbitMQ shows it in AMQP 1.0 and in streams, but does not apply it."""
    return (
        len(difference.path) == 4
        and difference.quorumq is None
        and _is_dead_letter(difference, now)
    )


@_tolerates(("delivery_count",), "Classic queues count failed deliveries too")
def _failures_in_a_classic_queue(difference, now):
    consumer, message = _delivery(difference, now)
    return now.type_of(consumer.queue) in ("classic", "exclusive") and not message["first_acquirer"]


@_tolerates(("delivery_count",), "A requeue through AMQP 0-9-1 counts as a failed delivery")
def _requeues_through_amqp(difference, now):
    _, message = _delivery(difference, now)
    earlier = (one for past in now.history for new in past.messages.values() for one in new)
    through_amqp = [one for one in earlier if one["body"] == message["body"] and "headers" in one]
    return 0 < difference.quorumq - difference.rabbitmq <= len(through_amqp)


@_tolerates(("annotations", "application"), "with its headers as application properties")
def _headers_of_a_native_record(difference, now):
    """RabbitMQ was sent an AMQP 0-9-1 message instead, whose `x-` headers become annotations."""
    _, message = _delivery(difference, now)
    publication = now.publication_of(message["body"])
    name = difference.path[-1]
    return publication.protocol == NATIVE and name in publication.headers and name.startswith("x-")


@_tolerates(("x-opt-deaths",), "An `expiration` of 1 counts as 0")
def _former_ttl_of_0(difference, now):
    return (difference.path[-1], difference.rabbitmq, difference.quorumq) == ("ttl", 0, 1)


@_tolerates(("delivery_mode",), "A message that is not `durable` has no `delivery-mode`")
def _transient_message_in_a_stream(difference, now):
    """RabbitMQ's streams state the default, unlike its other queues."""
    consumer, message = _delivery(difference, now)
    way = (now.publication_of(message["body"]).protocol, now.type_of(consumer.queue))
    return way == (AMQP10, "stream") and (difference.rabbitmq, difference.quorumq) == (1, None)


@_tolerates(("answer",), "A missing queue can get 404 even if consuming it is denied")
def _denied_and_missing(difference, now):
    step = difference.step
    is_missing = isinstance(step, m.Subscribe | Fetch) and step.queue not in now.queues
    is_not_found = difference.quorumq in ("Refused(404)", "Refused('amqp:not-found')")
    return is_missing and is_not_found and step.is_restricted and step.queue in now.unreadable


@_tolerates(
    ("reason", "x-first-death-reason", "x-last-death-reason"),
    "its reason can be either `expired` or `maxlen`",
)
def _two_reasons_at_once(difference, now):
    _, message = _delivery(difference, now)
    own_ttl_ms = now.publication_of(message["body"]).properties.get("ttl_ms")
    return (
        {difference.rabbitmq, difference.quorumq} == {"maxlen", "expired"}
        and 0 in {own_ttl_ms, *now.values_ever("message-ttl")}
        and any(0 in now.values_ever(key) for key in LENGTH_LIMITS)
    )


@_tolerates(("answer",), "A denied message or a bad `x-cc` is rejected")
def _denied_on_an_anonymous_link(difference, now):
    """RabbitMQ refuses it with an error instead of an outcome."""
    step = difference.step
    is_anonymous = isinstance(step, m.Publish) and step.address_form % 3 == 1
    answers = difference.rabbitmq, difference.quorumq
    return is_anonymous and answers == ("Refused('amqp:unauthorized-access')", "rejected")
