"""Draws the names that the user's commands mention.

The other team has each of its resources under the word EXISTING and under HIDDEN, and none under
MISSING. The user never sends HIDDEN, so no response may contain it.
"""

from random import Random

from node.store.metadata.topics.names import escape

EXISTING, MISSING, HIDDEN = "alpha", "omega", "sigma"

_OWN = ("shop.log", "shop.jobs", "shop.jobs", "shop.fan", "shop.dead", "shop.new", "shop.a:b")
_LENT = ("lent.log", "lent.log", "lent.jobs", "lent.requests")
_FOREIGN = (
    *("bill.{}.log", "bill.{}.jobs", "bill.{}.fan", "bill.{}.private", "bill.{}:odd"),
    *("bill.{}.both", "bill.{}.both__queue", "bill.{}.late", "vault/{}.log"),
    *("VirtualTopic.bill.{}", "Consumer.bill.VirtualTopic.bill.{}", "durable:bill.{}:d"),
    *("mqtt-session-bill.{}", "mqtt.retained"),
)
# Reply addresses reveal these unless the cluster hides names.
_FIRST_WORDS = ("{}.log", "{}.none", "{}", "{}/log", "{}@host")
_PATTERNS = ("bill.{}.*", "bill.{}.jobs.>", "*.{}.>", "bill.>", "shop.>", "lent.*", "*.*.*")
_CHANNELS = (("shop/a", "shop/b"), ("lent/eu", "lent/us"), ("bill/{}/log", "bill/{}/jobs"))
_FILTERS = ("shop/#", "lent/#", "lent/+", "bill/{}/#", "bill/#", "+/{}/log", "+/+/log", "+/eu", "#")


class Draw(Random):
    """Makes the same choices for the same seed, whichever word stands for the other team."""

    def __init__(self, seed, word, world):
        super().__init__(seed)
        self.word, self.world = word, world
        # Most requests with several names would be denied at once if each were drawn on its own.
        self._weights = self.choice([(4, 3, 4), (1, 1, 8), (8, 0, 2), (1, 8, 1)])
        self._last_name = ""
        self.is_foreign = False  # The command has named a resource of the other team.
        self.is_contested = False  # It has named something that belongs to its first user.
        self.has_random_answer = False

    def chance(self, probability):
        return self.random() < probability

    def name(self, *, with_lent=True):
        """Returns the name of a topic, a queue or an exchange, as clients give it."""
        own, lent, foreign = self._weights
        others = _FOREIGN + _FIRST_WORDS * self.world.hides_names
        pool = self.choices([_OWN, _LENT, others], [own, lent * with_lent, foreign])[0]
        self._last_name = self._filled(self.choice(pool))
        return self._last_name

    def topic(self):
        """Returns a name as the native API has it."""
        name = self.name()
        return name if "/" in name else self.choice(["", "default/"]) + escape(name)

    def subscription(self):
        fitting = "eu" if self._last_name.endswith(".log") else "queue"
        return self.choice([fitting] * 6 + ["queue", "eu", "tail", "messages"])

    def claimed(self, *, needs_right=False):
        """Returns the name of a group, a schedule, a producer, a client or a transaction.

        A request that can take a free name without a right must reveal that another one is taken.
        """
        if self.chance(0.8):
            return self.choice(["shop.one", "shop.two", "eu"])
        self.is_foreign = True
        self.is_contested |= not needs_right
        return f"bill.{self.word}"

    def destination(self, *, with_lent=True):
        """Returns a destination of ActiveMQ, which may be a pattern or a list."""
        members = []
        for _ in range(self.choice([1, 1, 1, 2])):
            name = self.name(with_lent=with_lent)
            if self.chance(0.25):
                name = self._filled(self.choice(_PATTERNS))
                name = name if with_lent else name.replace("lent", "shop")
            members.append(self.choice(["queue://", "queue://", "topic://"]) + name)
        return ",".join(members)

    def reply_address(self):
        address = self.destination(with_lent=False)
        if self.chance(0.4):
            address = address.replace("queue://", "/queue/").replace("topic://", "/topic/")
        elif self.chance(0.6):
            address = address.removeprefix("queue://")
        return self.choice(["{}", "{}", "{}?a=b", " {} ", "queue://{}", "{}/key"]).format(address)

    def channel(self, *, with_lent=True):
        """Returns an MQTT topic or a Redis channel."""
        own, lent, foreign = self._weights
        pool = self.choices(_CHANNELS, [own, lent * with_lent, foreign])[0]
        return self._filled(self.choice(pool))

    def topic_filter(self):
        return self.channel() if self.chance(0.3) else self._filled(self.choice(_FILTERS))

    def _filled(self, template):
        self.is_foreign |= "{}" in template
        return template.format(self.word)
