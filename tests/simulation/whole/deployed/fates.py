"""Decides whether each message of a deployment has ended where its configuration permits.

The clients do not see when a message leaves a queue. The surveys narrow that to a span of time, and
any configuration of that span may explain it.
"""

from collections import Counter, defaultdict
from functools import cache
from math import inf

from quorumq.v1.admin_pb2 import RECORD_STATE_DEAD_LETTERING
from tests.simulation.whole.deployed.configuration import DEFAULT_DEAD_LETTERS, upstream
from tests.simulation.whole.deployed.history import Span
from tests.simulation.whole.ledger import NEVER


class Paths:
    """The queues that a message may have reached, with its routing keys there."""

    def __init__(self, history, message, find_causes):
        self._survivals = history.survivals
        self.life = Span(message.sending.began_at)
        self.first_routes = [
            route
            for one in history.configurations_in(message.sending)
            for route in one.routes(message.exchange, message.key, message.headers)
            if not message.is_rolled_back
        ]
        self.first_queues = set().union(*self.first_routes)
        self.keys = defaultdict(set)
        self.links = set()
        pending = [(queue, message.key) for queue in self.first_queues]
        while pending:
            queue, key = pending.pop()
            if key in self.keys[queue]:
                continue
            self.keys[queue].add(key)
            if find_causes(message, queue, self.life):
                targets = set(self._targets(history, message, queue, key))
                self.links |= {(queue, target) for target, _ in targets}
                pending += targets

    def _targets(self, history, message, queue, key):
        if queue in message.poisoned_in:
            yield DEFAULT_DEAD_LETTERS, key
        # A waiting dead letter can keep its exchange while the bindings change.
        for settings in history.settings_in(queue, self.life):
            for one in history.configurations_in(self.life):
                new_key, routes = one.dead_letter_routes(settings, key, message.headers)
                yield from ((target, new_key) for route in routes for target in route)

    def sources_of(self, queue):
        return [source for source, target in self.links if target == queue]

    def arrivals_max(self, queue, path=()):
        if queue in path:
            return inf
        earlier = (self.arrivals_max(one, (*path, queue)) for one in self.sources_of(queue))
        # A new queue can find the settled records of a topic that has outlived the old one.
        return ((queue in self.first_queues) + sum(earlier)) * (1 + self._survivals[queue])

    def copies_max(self, queue):
        """A loop multiplies a message only if it branches."""
        has_branches = len({source for source, _ in self.links}) < len(self.links)
        if has_branches or any(self._survivals[one] for one in self.keys):
            return self.arrivals_max(queue)
        return min(self.arrivals_max(queue), len(self.first_queues))


class Fates:
    def __init__(self, history):
        self._history = history
        # The first pass takes every limited queue to be full, and the second counts its messages.
        self._arrivals = None
        for _ in range(2):
            messages = history.messages.values()
            self._paths = {one: Paths(history, one, self._causes) for one in messages}
            self._arrivals = defaultdict(list)
            for paths in self._paths.values():
                for queue in paths.keys:
                    self._arrivals[queue].append((paths.life.began_at, paths.arrivals_max(queue)))

    def violations(self):
        """Yields pairs of a rule and a text."""
        for message, paths in self._paths.items():
            for queue in sorted(message.seen_in - paths.keys.keys()):
                yield "misrouted message", f"{message} has reached {queue}"
            for queue in self._lost_from(message):
                causes = sorted(self._causes(message, queue, paths.life))
                rule = "lost dead letter" if causes else "lost message"
                yield rule, f"{message} has left {queue}, with the possible causes {causes}"
        for queue in list(self._history.surveys):
            yield from self._repeats(queue)
            for message, state in self._history.content(queue):
                if state == RECORD_STATE_DEAD_LETTERING and not self._may_wait(message, queue):
                    yield "stuck dead letter", f"{message} is still in {queue}"

    def _lost_from(self, message):
        def unexplained(queues):
            return [one for one in sorted(queues) if not self._ends_well(message, one, sending, ())]

        sending = message.sending
        paths = self._paths[message]
        lost = []
        if sending.ended_at < NEVER:
            lost = min(map(unexplained, paths.first_routes), key=len)
        for queue in sorted(message.seen_in & paths.keys.keys()):
            # Only a survey tells when a dead letter had arrived.
            is_surveyed = any(one.states_of(message) for one in self._history.surveys[queue])
            is_dated = is_surveyed and paths.arrivals_max(queue) == 1
            if not self._ends_well(message, queue, sending if is_dated else paths.life, ()):
                lost.append(queue)
        return dict.fromkeys(lost)

    def _ends_well(self, message, queue, arrival, path):
        history = self._history
        if queue in message.acknowledged_in | message.purged_in:
            return True
        if message in dict(history.content(queue)):
            return True
        if queue in message.poisoned_in and not message.is_persistent:
            return True
        if any(one.excludes(message) for one in history.settings_in(queue, arrival)):
            return True
        if self._paths[message].arrivals_max(queue) == inf:
            arrival = Span(arrival.began_at)  # It may have come again unseen.
        stay = history.stay(message, queue, arrival, ignored_state=RECORD_STATE_DEAD_LETTERING)
        if self._may_be_cleared(queue, stay, is_dead_letter=bool(path)):
            return True
        if (queue, stay) in path or not self._causes(message, queue, stay) - {"refused"}:
            return False
        return self._is_passed_on(message, queue, stay, (*path, (queue, stay)))

    def _may_be_cleared(self, queue, stay, *, is_dead_letter):
        """A queue stores no dead letter while it lacks a majority."""
        began_at = stay.began_at
        for outage in self._history.outages[queue]:
            if is_dead_letter and outage.began_at <= began_at < outage.ended_at:
                began_at = outage.ended_at
        stored = Span(began_at, stay.ended_at)
        return any(one.overlaps(stored) for one in self._history.clearings[queue])

    def _is_passed_on(self, message, queue, stay, path):
        @cache
        def lacks(target):
            may_skip = self._may_skip(message, queue, target, stay)
            return not (may_skip or self._ends_well(message, target, stay, path))

        for configuration in self._history.configurations_in(stay):
            if queue not in configuration.queues:
                continue
            settings = configuration.queues[queue]
            must_arrive = not settings.drops_dead_letters
            if settings.dead_letter_exchange is None and self._may_discard(message, queue, stay):
                return True
            for route in self._dead_letter_routes(configuration, message, queue):
                lacking = list(filter(lacks, route))
                if must_arrive and route and not lacking:
                    return True
                if not must_arrive and all(self._may_refuse(one, stay) for one in lacking):
                    return True
        return False

    def _may_discard(self, message, queue, stay):
        """Returns whether somebody has chosen to remove it, given that the queue has no target."""
        has_met_limit = {"expired", "evicted"} & self._causes(message, queue, stay)
        return has_met_limit or queue in message.discarded_in | message.poisoned_in

    def _dead_letter_routes(self, configuration, message, queue):
        settings = configuration.queues[queue]
        for key in self._paths[message].keys.get(queue, ()):
            yield from configuration.dead_letter_routes(settings, key, message.headers)[1]

    def _may_skip(self, message, queue, target, span):
        """Only a rejection sends a message back to a queue that it has left."""
        if target == DEFAULT_DEAD_LETTERS:
            return not message.is_persistent
        is_loop = target in upstream(queue, self._paths[message].links)
        return is_loop and self._causes(message, queue, span) != {"rejected"}

    def _may_wait(self, message, queue):
        configuration = self._history.configuration
        life = self._paths[message].life
        if all(one.drops_dead_letters for one in self._history.settings_in(queue, life)):
            return False
        # It may still owe a copy to a queue of an earlier route.
        targets = {target for source, target in self._paths[message].links if source == queue}
        return any(
            not route
            or not targets <= {*route, DEFAULT_DEAD_LETTERS}
            or any(self._may_skip(message, queue, one, life) for one in route)
            or any(self._may_refuse(one, life) for one in route)
            or all(configuration.queues[one].excludes(message) for one in route)
            for route in self._dead_letter_routes(configuration, message, queue)
        )

    def _causes(self, message, queue, span):
        """Returns the reasons for which the queue may have given the message up."""
        has_consumer = self._history.consumed_since.get(queue, NEVER) < span.ended_at
        found = set()
        for one in self._history.settings_in(queue, span):
            is_full = self._may_be_full(queue, one, span)
            possible = {
                "rejected": queue in message.rejected_in,
                "expired": one.expires_messages or message.expires,
                "exhausted": one.limits_deliveries and has_consumer,
                "evicted": is_full and not one.refuses,
                "refused": is_full and one.dead_letters_refused,
            }
            found |= {cause for cause, applies in possible.items() if applies and not one.is_stream}
        return found

    def _may_be_full(self, queue, settings, span):
        if self._arrivals is None or settings.capacity == inf:
            return settings.capacity < inf
        counts = (count for sent_at, count in self._arrivals[queue] if sent_at <= span.ended_at)
        return sum(counts) > settings.capacity

    def _may_refuse(self, queue, span):
        settings = self._history.settings_in(queue, span)
        return any(one.refuses and self._may_be_full(queue, one, span) for one in settings)

    def _repeats(self, queue):
        counts = Counter()
        for survey in self._history.surveys[queue]:
            # In a loop, a dead letter's copy can arrive before the original has left.
            counts |= Counter(m for m, s in survey.records if s != RECORD_STATE_DEAD_LETTERING)
        for message, count in counts.items():
            if count > max(1, self._paths[message].copies_max(queue)):
                yield "repeated copy", f"{message} is in {queue} {count} times"

    def dead_letter_bounds(self, queue):
        """Returns how many of the queue's dead letters a destination has kept: least and most."""
        least = 0
        most = 0
        present = dict(self._history.content(queue))
        for message, paths in self._paths.items():
            targets = [target for source, target in paths.links if source == queue]
            if any(self._may_have_kept(message, one) for one in targets):
                most += paths.arrivals_max(queue)
            if message not in present and "refused" not in self._causes(message, queue, paths.life):
                reached = message.seen_in - paths.first_queues - self._history.deleted
                least += any(paths.sources_of(one) == [queue] for one in reached)
        return (0 if queue in self._history.deleted else least), most

    def _may_have_kept(self, message, queue):
        life = self._paths[message].life
        return (
            queue in message.seen_in
            or self._causes(message, queue, life) - {"refused"}
            or self._may_be_cleared(queue, life, is_dead_letter=True)
        )
