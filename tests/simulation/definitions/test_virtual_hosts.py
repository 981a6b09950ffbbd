"""Both formats carry the settings and limits of virtual hosts."""

import json

import pytest

from node.protocols.rabbitmq_json.items import InvalidDefinitions
from tests.simulation.definitions.harness import as_root, rabbitmq_export
from tests.simulation.definitions.test_checking import user_with

pytestmark = pytest.mark.longer

SHOP = """virtual_hosts:
- namespace: shop
  description: The shop
  default_queue_type: quorum
  queues_max: 0
  tags:
  - eu
"""


def rabbitmq_file(limits):
    metadata = {"description": "The shop", "tags": ["eu"], "default_queue_type": "quorum"}
    parameter = {"component": "vhost-limits", "vhost": "shop", "name": "limits", "value": limits}
    vhosts = [{"name": "/"}, {"name": "shop", "metadata": metadata}]
    return rabbitmq_export({"vhosts": vhosts, "parameters": [parameter] if limits else []})


@as_root
async def test_settings_are_exported_changed_and_pruned(root):
    assert await root.apply(rabbitmq_file({"max-queues": 0})) == {"created virtual host shop"}
    assert SHOP in await root.export()
    assert SHOP in await root.export("shop")
    assert "shop" not in await root.export("default")
    assert await root.drift(SHOP) == set()
    for limits in ({"max-connections": 5}, {}):
        assert await root.apply(rabbitmq_file(limits)) == {"updated virtual host shop"}
        assert "queues_max" not in await root.export()
    await root.apply("virtual_hosts: [{namespace: shop}]")
    assert "quorum" not in await root.export()
    assert await root.drift("{namespaces: default, virtual_hosts: []}", prunes=True) == set()
    removed = await root.apply("{namespaces: shop, virtual_hosts: []}", prunes=True)
    assert removed == {"removed virtual host shop"}


@as_root
async def test_a_limit_on_queues_rises_before_they_are_created_and_falls_afterwards(root):
    def file(limit, names):
        host = {"namespace": "default", "queues_max": limit}
        return json.dumps({"virtual_hosts": [host], "queues": [{"name": one} for one in names]})

    await root.apply(file(0, "a"))
    (problem,) = (await root.compare(file(2, "abc"))).problems
    assert "at most 2 queues in namespace default" in problem
    await root.apply(file(3, "abc"))


@as_root
async def test_only_an_administrator_sets_them_and_only_to_valid_values(root):
    await root.apply(SHOP)
    ci = await user_with(root, {"actions": "admin", "topic": "default/*"})
    assert "shop" not in await ci.export()
    for text in (SHOP, "virtual_hosts: [{namespace: default}]", rabbitmq_file({})):
        (problem,) = (await ci.compare(text)).problems
        assert "PERMISSION_DENIED" in problem
    for setting in ("default_queue_type: quorom", "queues_max: -1", f"tags: {'t' * 256}"):
        with pytest.raises(InvalidDefinitions, match="line 1"):
            await root.compare(f"virtual_hosts: [{{namespace: shop, {setting}}}]")
