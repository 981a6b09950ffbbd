"""A catalog, nodes that are up or down, and groups that follow the controller's plan."""

from __future__ import annotations

from cluster.controller import commands as c
from cluster.controller import model as m
from cluster.controller.plan import ClusterView, assign_groups, plan
from cluster.controller.plan_operations import plan_operations
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics import commands as t
from node.store.metadata.topics import model as tm


class Harness:
    """Nodes that are up or down, groups that do what is desired as fast as their voters can."""

    def __init__(self, nodes: int, zones: int = 1) -> None:
        self.catalog = TopicCatalog()
        self.zones = zones
        self.up = set(range(1, nodes + 1))
        self.dead: set[int] = set()
        self.full: set[int] = set()
        self.leaders: dict[int, int] = {}
        self.most_moving = 0
        self.now_ms = 0
        self.apply(
            c.Found(cluster_id="c1", members=tuple(self.announce(n) for n in sorted(self.up)))
        )

    def announce(self, node_id: int, incarnation: str = "a") -> c.Announcement:
        return c.Announcement(
            node_id=node_id,
            incarnation=incarnation,
            peer_endpoint=f"p{node_id}",
            advertised=f"c{node_id}",
            zone=f"z{node_id % self.zones}",
        )

    def apply(self, command: c.CatalogCommand) -> c.CatalogReply:
        self.now_ms += 1
        return self.catalog.apply(
            command, c.CatalogStamp(log_time_ms=self.now_ms, wall_ms=self.now_ms)
        )

    def topic(self, partitions: int, factor: int, name: str = "t") -> tm.Topic:
        assignment = assign_groups(
            self.catalog,
            partitions=partitions,
            replication_factor=factor,
            rotation=self.catalog.numbers.next_topic,
            eligible=frozenset(self.up - self.full),
            alive=frozenset(self.up),
        )
        self.apply(
            t.CreateTopic(
                name=f"default/{name}",
                partitions=partitions,
                replication_factor=factor,
                settings=b"",
                assignment=assignment,
            )
        )
        topic = self.catalog.topic_by_name(f"default/{name}")
        assert topic is not None
        return topic

    def join(self, node_id: int, incarnation: str = "a") -> None:
        self.up.add(node_id)
        self.dead.discard(node_id)
        reply = self.apply(c.RegisterMember(member=self.announce(node_id, incarnation)))
        assert isinstance(reply, c.MemberRegistered), reply

    def crash(self, node_id: int, *, for_long: bool = True) -> None:
        self.up.discard(node_id)
        if for_long:
            self.dead.add(node_id)

    def start(self, kind: m.OperationKind, **fields: object) -> str:
        reply = self.apply(c.StartOperation(kind=kind, **fields))  # type: ignore[arg-type]
        assert isinstance(reply, c.OperationStarted), reply
        return reply.operation_id

    def operation(self, operation_id: str) -> m.Operation:
        operation = self.catalog.operation(operation_id)
        assert operation is not None
        return operation

    def view(self) -> ClusterView:
        return ClusterView(
            alive=frozenset(self.up),
            dead=frozenset(self.dead),
            leader_of=self.leader_of,
            full=frozenset(self.full),
        )

    def leader_of(self, group_id: int) -> int:
        """The node that leads, if a majority of the real voters are up; elected at need."""
        group = self.catalog.group(group_id)
        if group is None:
            return 0
        live = [
            node_id
            for replica_id in group.observed.voters
            if (node_id := self.holder(group, replica_id)) in self.up
        ]
        if 2 * len(live) <= len(group.observed.voters):
            return 0
        if self.leaders.get(group_id) not in live:
            self.leaders[group_id] = live[0]
        return self.leaders[group_id]

    def holder(self, group: m.CatalogGroup, replica_id: int) -> int:
        """The node, if its present incarnation holds that replica."""
        replica = group.replica(replica_id)
        if replica is None:
            return 0
        member = self.catalog.member(replica.node_id)
        lives_on = member is None or member.incarnation == replica.incarnation
        return replica.node_id if lives_on else 0

    def groups_do_as_desired(self) -> int:
        """How many could. A group needs a leader, and the newcomers up."""
        done = 0
        for group in self.catalog.groups():
            if group.is_settled() and not group.unneeded():
                continue
            coming = [r for r in group.desired if r not in group.observed.voters]
            if not self.leader_of(group.group_id):
                continue
            if any(self.holder(group, r) not in self.up for r in coming):
                continue
            self.apply(
                c.ReportConfiguration(
                    group_id=group.group_id,
                    index=group.observed.index + 1,
                    term=1,
                    generation=group.generation,
                    voters=tuple(sorted(group.desired)),
                    learners=tuple(sorted(group.desired_learners)),
                )
            )
            done += 1
        return done

    def settle(self) -> None:
        """Rounds until nothing happens any more; none without a leader of the controller."""
        for _ in range(2000):
            if not self.leader_of(m.CONTROLLER_GROUP_ID):
                return
            commands = plan_operations(self.catalog, self.view())
            commands += plan(self.catalog, self.view())
            for command in commands:
                reply = self.apply(command)
                if isinstance(
                    reply, c.CatalogRefused
                ):  # a command before it changed what it rests on
                    assert reply.reason == c.CatalogReason.STALE, f"{command}: {reply}"
            self.most_moving = max(self.most_moving, len(self.moving()))
            if not self.groups_do_as_desired() and not commands:
                return
        raise AssertionError("the plan does not come to an end")

    def moving(self) -> list[m.CatalogGroup]:
        groups = self.catalog.unsettled_groups()
        return [g for g in groups if g.group_id != m.CONTROLLER_GROUP_ID]

    def desired_nodes(self, topic: tm.Topic) -> list[tuple[int, ...]]:
        groups = [self.catalog.group(group_id) for group_id in topic.group_ids]
        return [group.desired_nodes() for group in groups if group is not None]

    def controller_nodes(self) -> tuple[list[int], list[int]]:
        group = self.catalog.group(m.CONTROLLER_GROUP_ID)
        assert group is not None
        return (
            sorted(group.desired_nodes()),
            sorted(group.node_of(replica_id) for replica_id in group.desired_learners),
        )
