"""Checks what the starts of a standalone node do with its definitions."""

import asyncio
import logging
import os
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from cluster.tasks import TaskGroup
from node.base.background.timing import poll_until
from node.base.encryption.keys import Key, Keyring
from node.base.node_warnings import NodeWarnings
from node.base.rpc.provisioning_methods import COMPARE_PASSWORD
from node.definitions.errors import DefinitionsRefused
from node.definitions.plan.kinds import ResourceKind
from node.definitions.standalone.start import StartDefinitions
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from node.server.set_up import SetUpParts
from node.store.storage.data_key import DataKey
from node.v1.provisioning_pb2 import ComparePasswordRequest
from quorumq.security import Security
from tests.simulation.api.secured import caller
from tests.simulation.definitions.harness import PASSWORD, as_root, rabbitmq_export
from tests.simulation.harness import ROOT_TOKEN
from tests.simulation.sqs.harness import Sqs, redrive

pytestmark = pytest.mark.longer

FILE = """
topics: [{name: orders, partitions: 3, retention_ms: 7d}]
users: [{name: billing, password: {env: BILLING_PASSWORD}}]
acls: [{principal: billing, actions: [produce, consume], topic: default/*}]
"""
NO_USERS = "topics: [{name: orders, partitions: 3, retention_ms: 7d}]"
WITH_QUEUE = FILE + "queues: [{name: jobs}]"


class Volume(logging.Handler):
    """Repeats the part of a start that concerns definitions, and collects its log."""

    def __init__(self, root, path, tasks):
        super().__init__()
        self.folder = SimpleNamespace(path=path, keyring=None, data_key=None)
        self._root = root
        self._tasks = tasks

    def emit(self, record):
        self.log += f"{record.levelname} {record.getMessage()}\n"

    async def start(self, text, *, is_first=False, **options):
        """Returns the log. The start's health warnings are in `self.warnings`."""
        self.log = ""
        self.warnings = NodeWarnings()
        catalog = self._root.cluster.nodes[1].broker.catalog
        parts = SetUpParts(None, catalog, self.folder, self.warnings, self._tasks)
        given = StartDefinitions("file", text.encode(), is_first_start=is_first)
        await given.apply(parts, self._root.client, is_first_start=is_first, **options)
        return self.log


@asynccontextmanager
async def new_volume(root):
    logger = logging.getLogger("node.definitions")
    with tempfile.TemporaryDirectory() as path:
        async with TaskGroup("starts") as tasks:
            volume = Volume(root, Path(path), tasks)
            logger.addHandler(volume)
            logger.setLevel(logging.INFO)
            try:
                yield volume
            finally:
                logger.setLevel(logging.NOTSET)
                logger.removeHandler(volume)
                tasks.cancel()


async def change_by_hand(root):
    await root.apply("""
        topics: [{name: orders, partitions: 6, retention_ms: 30d}]
        users: [{name: billing, disabled: true}]
        acls: [{principal: billing, actions: [produce, describe], topic: default/*}]
    """)
    await root.client.security.alter_user("billing", password="set-by-an-operator")
    return await root.export()


async def has_password(root, password):
    request = ComparePasswordRequest(name="billing", password=password)
    return (await root.client.security._call(COMPARE_PASSWORD, request)).matches


async def disabled_users(root):
    return [user.name for user in await root.client.security.list_users() if user.disabled]


@as_root
async def test_a_start_applies_only_what_has_changed_in_the_file(root):
    async with new_volume(root) as volume:
        await volume.start(FILE, is_first=True)
        changed = await change_by_hand(root)
        for text in (FILE, f"# A comment\n{FILE}"):
            await volume.start(text)
            assert await root.export() == changed

        log = await volume.start(WITH_QUEUE.replace("produce, ", ""))
        assert "INFO created queue jobs\n" in log
        assert "INFO removed acl billing has produce on default/*\n" in log
        assert "WARNING an unchanged part of file is not applied: file: line 2: topic orders" in log
        await root.client.routing.delete_queue("jobs")
        assert await root.export() == changed.replace("  - produce\n", "")
        assert await has_password(root, "set-by-an-operator")


@as_root
async def test_an_edit_keeps_the_attributes_that_an_sqs_client_has_set(root):
    text = "queues: [{name: mail, type: sqs, attributes: {VisibilityTimeout: 60}}]"
    sqs = Sqs(root.cluster, 1, caller(ROOT_TOKEN))
    async with new_volume(root) as volume:
        await volume.start(text, is_first=True)
        await sqs.create("dead")
        await sqs.set("mail", MessageRetentionPeriod="1209600", RedrivePolicy=redrive("dead", 3))
        await sqs.send("mail", "letter")
        names = "VisibilityTimeout", "MessageRetentionPeriod", "RedrivePolicy"
        before = await sqs.attributes("mail", *names)
        log = await volume.start(text.replace("60", "90"))
        assert "INFO updated queue mail (attributes.VisibilityTimeout: 60 -> 90)\n" in log
        assert await sqs.attributes("mail", *names) == before | {"VisibilityTimeout": "90"}
        assert volume.warnings.current() == []
        assert "Visibility" not in (volume.folder.path / "standalone.applied").read_text()


# Each definition has a place for settings. Then follow those of the first file, those that an
# operator adds, and those of the edited file.
EDITS = (
    ("topics: [{name: a, %s}]", "retention_ms: 2d", "partitions: 6", "retention_bytes: 1GiB"),
    ("topics: [{name: b, %s}]", "placement: shared", "retention_ms: 2d", "placement: dedicated"),
    (
        "subscriptions: [{name: s, topic: a, %s}]",
        *("lease_ms: 10s", "failed_attempts_max: 4", "lease_ms: 20s"),
    ),
    (
        "queues: [{name: q, type: quorum, %s}]",
        *("message_ttl_ms: 1h", "delivery_limit: 3, storage: {partitions: 2}", "length_max: 9"),
    ),
    (
        "queues: [{name: m, type: sqs, %s}]",
        *("attributes: {DelaySeconds: 5}", "tags: {a.b: c}", "attributes: {VisibilityTimeout: 9}"),
    ),
    (
        "policies: [{name: p, pattern: x, settings: {%s}}]",
        *("message_ttl_ms: 1h", "length_max: 5", "delivery_limit: 2"),
    ),
    ("virtual_hosts: [{namespace: v, %s}]", "queues_max: 5", "tags: [x]", "description: new"),
    (
        "quotas: [{namespace: v, %s}]",
        "partitions_max: 5",
        "stored_bytes_max: 7",
        "partitions_max: 6",
    ),
    (
        "schedules: [{name: n, topic: a, cron: '0 3 * * *', record: {%s}}]",
        *("value: old", "key: k, headers: {a: b}", "value: new"),
    ),
    ("mappings: [{topic_filter: t, topic: a, %s}]", "qos: 1", "direction: out", "qos: 0"),
    (
        "exchanges: [{name: t, type: fanout}]\n"
        "bindings: [{source: t, queue: m, arguments: {x-sns: subscription, %s}}]",
        "x-sns-FilterPolicy: {a: [b]}",
        "x-sns-RawMessageDelivery: true",
        "x-sns-FilterPolicy: {a: [c]}",
    ),
)


@pytest.mark.exhaustive
@as_root
async def test_an_edit_changes_only_its_own_settings_in_every_kind_of_definition(root):
    async with new_volume(root) as volume:
        await volume.start(FILE, is_first=True)
        for form, first, by_hand, edited in EDITS:
            await volume.start(form % first)
            await root.apply(form % f"{first}, {by_hand}")
            log = await volume.start(form % edited)
            assert volume.warnings.current() == [], log
            assert await root.drift(form % f"{edited}, {by_hand}") == set(), log


@as_root
async def test_an_edit_wins_over_a_manual_setting_with_the_same_effect(root):
    form = "queues: [{name: mail, type: quorum, delivery_limit: %s}]"
    async with new_volume(root) as volume:
        await volume.start(form % 60, is_first=True)
        await root.apply(form % "60, delivery: {failed_attempts_max: 5}")
        await volume.start(form % 90)
        assert await root.drift(form % 90) == set()


@as_root
async def test_a_definition_that_is_new_in_the_file_keeps_its_other_settings(root):
    async with new_volume(root) as volume:
        await volume.start(FILE, is_first=True)
        await root.apply("queues: [{name: jobs, length_max: 5}]")
        await volume.start(FILE + "queues: [{name: jobs, message_ttl_ms: 1h}]")
        assert not await root.drift("queues: [{name: jobs, length_max: 5, message_ttl_ms: 1h}]")


@as_root
async def test_a_topic_that_has_outgrown_the_file_can_be_edited(root):
    async with new_volume(root) as volume:
        await volume.start(FILE, is_first=True)
        changed = await change_by_hand(root)
        await volume.start(FILE.replace("7d", "40d"))
        assert await root.export() == changed.replace("30d", "40d")
        (problem,) = (await root.compare(FILE)).problems
        assert "may only rise, from 6. Set `partitions` to 6 in the file" in problem


@as_root
async def test_the_log_names_what_has_left_the_file_and_stays(root):
    async with new_volume(root) as volume:
        await volume.start(WITH_QUEUE, is_first=True)
        await root.apply("users: [{name: ada}]")
        log = await volume.start(NO_USERS)
        assert "WARNING disabled user billing, which is no longer in file\n" in log
        assert await disabled_users(root) == ["billing"]
        assert not await root.drift(
            WITH_QUEUE.replace("billing, pass", "billing, disabled: true, pass")
        )
        stays = "no longer in file, but still on this node:"
        assert [line for line in log.splitlines() if stays in line] == [
            f"WARNING {stays} acl billing has consume on default/*",
            f"WARNING {stays} acl billing has produce on default/*",
            f"INFO {stays} queue jobs",
        ]


@as_root
async def test_a_user_that_returns_is_enabled_with_the_password_and_rights_of_the_file(root):
    narrower = FILE.replace("produce, ", "")
    async with new_volume(root) as volume:
        await volume.start(FILE, is_first=True)
        for text in (NO_USERS, NO_USERS, f"{NO_USERS}\nqueues: [{{name: jobs}}]"):
            await volume.start(text)
            assert await disabled_users(root) == ["billing"]
            assert volume.warnings.current() == []
        with patch.dict(os.environ, BILLING_PASSWORD="a-rotated-password"):
            assert "INFO enabled user billing" in await volume.start(narrower)
            assert not await root.drift(narrower)
        assert await disabled_users(root) == []
        assert volume.warnings.current() == []

        await root.client.security.alter_user("billing", disabled=True)
        await volume.start(WITH_QUEUE)
        assert await disabled_users(root) == ["billing"]


@as_root
async def test_a_user_that_returns_to_rabbitmqs_format_gets_its_new_password(root):
    async with new_volume(root) as volume:
        await volume.start(rabbitmq_file(), is_first=True)
        await volume.start(rabbitmq_export({"vhosts": [{"name": "/"}]}))
        log = await volume.start(rabbitmq_file(read="").replace(PASSWORD, "a-rotated-password"))
        assert "INFO removed permission billing (consume on *)" in log
        assert await has_password(root, "a-rotated-password")
        assert await disabled_users(root) == []


@as_root
async def test_a_return_does_not_enable_a_user_that_the_operator_or_the_file_disables(root):
    async with new_volume(root) as volume:
        await volume.start("users: [{name: ada}, {name: bob}]", is_first=True)
        await root.client.security.alter_user("ada", disabled=True)
        await volume.start(NO_USERS)
        await volume.start("users: [{name: ada}, {name: bob, disabled: true}]")
        assert await disabled_users(root) == ["ada", "bob"]
        assert volume.warnings.current() == []


@as_root
async def test_the_default_user_and_a_user_enabled_by_hand_stay_enabled(root):
    async with new_volume(root) as volume:
        await volume.start("users: [{name: admin}, {name: bob}]", is_first=True)
        await volume.start(NO_USERS, default_user="admin")
        assert await disabled_users(root) == ["bob"]
        await root.client.security.alter_user("bob", disabled=False)
        await volume.start(WITH_QUEUE, default_user="admin")
        assert await disabled_users(root) == []


@as_root
async def test_an_interrupted_start_forgets_no_user_that_has_left(root):
    both = "users: [{name: ada}, {name: bob}]"
    original = Security.alter_user

    async def fail_after_one(security, name, **changes):
        await original(security, name, **changes)
        raise SystemError

    async with new_volume(root) as volume:
        await volume.start(both, is_first=True)
        with patch.object(Security, "alter_user", fail_after_one):
            await volume.start(NO_USERS)
        assert len(await disabled_users(root)) == 1
        await volume.start(NO_USERS)
        assert await disabled_users(root) == ["ada", "bob"]
        await volume.start(both)
        assert await disabled_users(root) == []

        with patch.object(Security, "alter_user", fail_after_one):
            await volume.start(NO_USERS)
        await volume.start(both)
        assert await disabled_users(root) == []


@as_root
async def test_a_new_secret_changes_only_the_password(root):
    async with new_volume(root) as volume:
        await volume.start(FILE, is_first=True)
        changed = await change_by_hand(root)
        with patch.dict(os.environ, BILLING_PASSWORD="a-rotated-password\n"):
            log = await volume.start(FILE)
        assert "INFO updated user billing (password: (new))\n" in log
        assert await has_password(root, "a-rotated-password")
        assert await root.export() == changed
        stored = "".join(path.read_text() for path in volume.folder.path.iterdir())
        for secret in (PASSWORD, "a-rotated-password"):
            assert secret not in log + stored
        assert "billing" not in stored


@as_root
async def test_what_cannot_be_applied_is_a_warning_until_it_has_been(root):
    async with new_volume(root) as volume:
        await volume.start("queues: [{name: jobs}, {name: gone}]", is_first=True)
        await root.client.routing.delete_queue("gone")
        text = """
            queues: [{name: jobs, type: stream}, {name: gone}, {name: mail}]
            bindings: [{source: amq.fanout, queue: gone}, {source: amq.direct, queue: mail}]
        """
        for _ in range(2):
            log = await volume.start(text)
            assert "WARNING not applied: file: line 2: queue jobs" in log
            (warning,) = volume.warnings.current()
            assert warning.startswith("2 of the definitions in file are not applied")
        assert [one.queue for one in await root.client.routing.list_bindings()] == ["mail"]

        await root.client.routing.delete_queue("jobs")
        await root.apply(text)
        await poll_until(lambda: not volume.warnings.current(), interval_s=1)
        await root.client.routing.delete_queue("jobs")
        assert "have not changed" in await volume.start(text)


@as_root
async def test_a_start_deletes_no_messages(root):
    async with new_volume(root) as volume:
        await volume.start(FILE, is_first=True)
        await root.client.send("orders", b"order")
        await asyncio.sleep(10)
        log = await volume.start(WITH_QUEUE.replace("7d", "1s"))
        assert "WARNING not applied: topic orders: The change" in log
        assert await root.drift(WITH_QUEUE) == set()


@as_root
async def test_only_the_first_start_fails(root):
    invalid = "queues: [{nam: jobs}]"
    refused = "topics: [{name: wide, replication_factor: 3}]"
    async with new_volume(root) as volume:
        for text in (invalid, refused):
            with pytest.raises((InvalidDefinitions, DefinitionsRefused)):
                await volume.start(text, is_first=True)
        await volume.start(FILE, is_first=True)
        assert volume.warnings.current() == []
        for text in (invalid, refused):
            assert "WARNING" in await volume.start(text)
            assert len(volume.warnings.current()) == 1


@as_root
async def test_an_interrupted_first_start_is_completed_with_the_present_file(root):
    async with new_volume(root) as volume:
        original = ResourceKind.change

        async def fail_after_the_rights(kind, current, wanted):
            if await root.client.security.list_acls():
                raise SystemError
            return await original(kind, current, wanted)

        with (
            patch.object(ResourceKind, "change", fail_after_the_rights),
            pytest.raises(SystemError),
        ):
            await volume.start(FILE, is_first=True)
        edited = FILE.replace("produce, ", "")
        await volume.start(edited, is_first=True)
        assert await root.drift(edited) == set()


@as_root
async def test_a_volume_of_an_earlier_release_keeps_its_state(root):
    await root.apply(FILE)
    changed = await change_by_hand(root)
    async with new_volume(root) as volume:
        assert "it would have updated user billing" in await volume.start(FILE)
        assert len(volume.warnings.current()) == 1
        assert await root.export() == changed
        assert "INFO created queue jobs" in await volume.start(WITH_QUEUE)
        assert await has_password(root, "set-by-an-operator")


@as_root
async def test_the_warning_about_an_earlier_release_lasts_until_the_node_matches(root):
    await root.apply(FILE)
    async with new_volume(root) as volume:
        for text in (WITH_QUEUE, WITH_QUEUE, WITH_QUEUE.replace("7d", "8d")):
            assert "it would have created queue jobs" in await volume.start(text)
            (warning,) = volume.warnings.current()
            assert "1 of the definitions" in warning
        await root.apply(text)
        await poll_until(lambda: not volume.warnings.current(), interval_s=1)

        await root.client.routing.delete_queue("jobs")
        assert "have not changed" in await volume.start(text)
        assert not volume.warnings.current()


@as_root
async def test_the_record_is_encrypted_with_the_volume(root):
    async with new_volume(root) as volume:
        await volume.start(FILE, is_first=True)
        folder = volume.folder
        folder.keyring = Keyring([Key.generate()])
        folder.data_key = DataKey(Key.generate())
        folder.data_key.save(folder.path, folder.keyring)
        for _ in range(2):
            assert "have not changed" in await volume.start(FILE)
            assert b"salt" not in (folder.path / "standalone.applied").read_bytes()


def rabbitmq_file(*queues, read=".*"):
    return rabbitmq_export(
        {
            "vhosts": [{"name": "/"}],
            "users": [{"name": "billing", "password": PASSWORD}],
            "permissions": [{"user": "billing", "vhost": "/", "write": ".*", "read": read}],
            "policies": [
                {"vhost": "/", "name": "ttl", "pattern": "x", "definition": {"message-ttl": 9}}
            ],
            "queues": [{"name": name, "vhost": "/"} for name in queues],
        }
    )


@as_root
async def test_an_export_of_rabbitmq_is_treated_alike(root):
    async with new_volume(root) as volume:
        await volume.start(rabbitmq_file("jobs"), is_first=True)
        await root.client.routing.delete_queue("jobs")
        await root.client.policies.delete_policy("ttl")
        log = await volume.start(rabbitmq_file("jobs", "mail", read=""))
        assert [one.name for one in await root.client.routing.list_queues()] == ["mail"]
        assert await root.client.policies.list_policies() == []
        assert "INFO removed permission billing (consume on *)" in log
        assert "password" not in log
        await volume.start(rabbitmq_file("mail").replace(PASSWORD, "a-rotated-password"))
        assert await has_password(root, "a-rotated-password")
        assert volume.warnings.current() == []


@as_root
async def test_an_edit_of_rabbitmqs_format_changes_only_its_own_settings(root):
    def text(ttl, **others):
        settings = {"message-ttl": ttl} | ({"max-length": 5} if others else {})
        arguments = {f"x-{name}": value for name, value in settings.items()}
        return rabbitmq_export(
            {
                "vhosts": [{"name": "/", "description": str(ttl), **others}],
                "policies": [{"vhost": "/", "name": "p", "pattern": "x", "definition": settings}],
                "queues": [{"name": "jobs", "vhost": "/", "arguments": arguments}],
            }
        )

    async with new_volume(root) as volume:
        await volume.start(rabbitmq_file(), is_first=True)
        log = await volume.start(text(1_000))
        assert "still on this node: acl billing has produce on default/*\n" in log
        assert await disabled_users(root) == ["billing"]
        await root.apply(text(1_000, tags=["manual"]))
        await volume.start(text(2_000))
        assert await root.drift(text(2_000, tags=["manual"])) == set()
        assert volume.warnings.current() == []
