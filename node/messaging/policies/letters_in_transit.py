"""Finds the dead letters that are on their way to a queue or topic that gets less room.

Suppose that `orders` sends its dead letters to `failed`, and a change lowers the `length_max` of
`failed`. Letters that have not left `orders` yet can exceed that limit too, although the leaders of
`failed` cannot see them.
"""

from __future__ import annotations

from node.base.work.pace import paced
from node.delivery.dead_letters.targets import TargetFinder
from node.messaging.policies.questions import Questions
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.model import Subscription, Topic


class LettersInTransit:
    """Matches the queues that send dead letters with the topics that get less room."""

    def __init__(self, new: TopicCatalog, questions: Questions) -> None:
        self._new = new
        self._questions = questions
        self._sources: list[tuple[Topic, Subscription]] = []
        self._shrinking_topics: set[str] = set()

    def add_source(self, topic: Topic, queue: Subscription) -> None:
        """Notes a queue that sends dead letters."""
        self._sources.append((topic, queue))

    def add_shrinking(self, topic: Topic) -> None:
        """Notes that a topic or one of its queues gets a lower limit on its length or size."""
        self._shrinking_topics.add(topic.name)

    async def endangered_sources(self) -> list[tuple[Topic, Subscription]]:
        """Returns the sources whose dead letters can reach a shrinking topic."""
        if not self._shrinking_topics:
            return []
        finder = TargetFinder(self._new)
        return [
            (topic, queue)
            async for topic, queue in paced(self._sources)
            if not self._shrinking_topics.isdisjoint(finder.targets_of(queue))
        ]

    def ask_for_waiting_letters(self, topic: Topic, queue: Subscription) -> None:
        """Has the leaders of a queue also count the dead letters that have not left it yet."""
        request = self._questions.request_of(topic, queue)
        # A leader counts its waiting letters only if the request says that they may be lost.
        request.drops_dead_letters = True
        self._questions.ask(topic, queue, request)
