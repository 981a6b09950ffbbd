"""The console shows the SQS listeners and SNS topics, and creates access keys."""

from __future__ import annotations

import asyncio
import re

import aiohttp
import pytest
from playwright.async_api import expect

from tests.real_nodes import cluster_fixture

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]


cluster = cluster_fixture(1, http=True, sqs=True, scope="module")


async def keep_sending(url):
    async with aiohttp.ClientSession() as session:
        while True:
            for path, form in (
                ("", {"Action": "CreateQueue", "QueueName": "orders"}),
                ("123456789012/orders", {"Action": "SendMessage", "MessageBody": "order"}),
                ("", {"Action": "GetQueueUrl", "QueueName": "missing"}),
            ):
                async with session.post(f"{url}/{path}", data=form) as response:
                    await response.read()
            await asyncio.sleep(0.1)


async def test_the_listeners_and_their_activity_are_shown(console, cluster):
    node = cluster.nodes[1]
    async with asyncio.TaskGroup() as tasks:
        load = tasks.create_task(keep_sending(node.sqs_url))
        await console.open("protocols")
        await expect(console.row("Listeners", "Node 1")).to_contain_text(
            node.settings["sqs_listen"]
        )
        for table, counted in (("Operations", "SendMessage"), ("Codes", "QueueDoesNotExist")):
            await expect(console.row(table, counted)).to_contain_text(re.compile(r"[1-9].*/s"))
        await console.photograph("protocols")
        load.cancel()
    await console.follow("Node 1", console.main)
    await console.shows(f"Amazon SQS {node.settings['sqs_listen']}")


async def test_an_sns_topic_shows_with_its_subscription_and_in_a_trace(console, cluster):
    topic = {"TopicArn": "arn:aws:sns:us-east-1:123456789012:news"}
    subscription = {
        "Protocol": "sqs",
        "Endpoint": "arn:aws:sqs:us-east-1:123456789012:readers",
        "Attributes.entry.1.key": "FilterPolicy",
        "Attributes.entry.1.value": '{"tag":[{"anything-but":"<img src=x>"}]}',
    }
    tag = {"Name": "tag", "Value.DataType": "String", "Value.StringValue": "sport"}
    attributes = {f"MessageAttributes.entry.1.{name}": value for name, value in tag.items()}
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        for form in (
            {"Action": "CreateQueue", "QueueName": "readers"},
            {"Action": "CreateTopic", "Name": "news"},
            {"Action": "Subscribe", **topic, **subscription},
            {"Action": "Publish", "Message": "goal", **topic, **attributes},
        ):
            async with session.post(cluster.nodes[1].sqs_url, data=form) as response:
                await response.read()

    await console.open("routing")
    await expect(console.row("Exchanges", "news")).to_contain_text("SNS topic")
    await console.follow("news", console.main)
    for text in ("SNS subscription", 'FilterPolicy: {"tag":[{"anything-but":"<img src=x>"}]}'):
        await expect(console.row("Bindings", "readers")).to_contain_text(text)
    await console.photograph("sns-subscriptions")
    await console.open("trace?topic=readers&position=0:0")
    await expect(console.main).to_contain_text("SNS topicnews")


async def test_a_real_browser_cannot_use_the_sqs_port(browser, cluster, client):
    url = f"{cluster.nodes[1].sqs_url}/?Action=CreateQueue&QueueName=forged"
    page = await browser.new_page()
    assert (await page.goto(url)).status == 403
    # The page now has the port's own origin, as it would after DNS rebinding.
    for method in ("GET", "POST"):
        script = "([url, method]) => fetch(url, {method}).then((response) => response.status)"
        assert await page.evaluate(script, [url, method]) == 403
    await page.close()
    assert "default/forged" not in [topic.name for topic in await client.admin.list_topics()]


async def test_an_access_key_is_shown_once_and_can_be_revoked(console, client):
    await client.security.create_user("ada")
    await console.open("access/tokens")
    await console.press("Create token")
    await console.dialog.get_by_label("Access key for AWS SDKs").check()
    await console.submit("Create", {"User": "ada"})
    shown = dict(re.findall(r"(\w+)=(\S+)", await console.page.locator("dialog pre").inner_text()))
    await console.photograph("access-key")
    await console.press("Done")
    await expect(console.row("Tokens", shown["AWS_ACCESS_KEY_ID"])).to_contain_text("Access key")
    assert shown["AWS_SECRET_ACCESS_KEY"] not in await console.page.content()
    await console.press("Revoke")
    await console.submit("Revoke")
    await console.shows("No tokens")
