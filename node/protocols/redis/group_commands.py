"""Lists the handlers of the commands for consumer groups."""

from __future__ import annotations

from node.protocols.redis import group_admin, group_claiming, group_info, group_settling
from node.protocols.redis.group_info import full_groups
from node.protocols.redis.group_reading import xreadgroup
from node.protocols.redis.group_settling import prepare_xack

__all__ = ["HANDLERS", "full_groups", "prepare_xack"]

HANDLERS = {
    "xack": group_settling.xack,
    "xackdel": group_settling.xackdel,
    "xautoclaim": group_claiming.xautoclaim,
    "xclaim": group_claiming.xclaim,
    "xgroup|create": group_admin.xgroup_create,
    "xgroup|createconsumer": group_admin.xgroup_createconsumer,
    "xgroup|delconsumer": group_admin.xgroup_delconsumer,
    "xgroup|destroy": group_admin.xgroup_destroy,
    "xgroup|setid": group_admin.xgroup_setid,
    "xinfo|consumers": group_info.xinfo_consumers,
    "xinfo|groups": group_info.xinfo_groups,
    "xnack": group_settling.xnack,
    "xpending": group_info.xpending,
    "xreadgroup": xreadgroup,
}
