"""Applies the query parameters that all lists share: sorting, filtering, pages and columns."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any

from node.base.rpc.errors import bad_request
from node.protocols.http import json_input
from node.protocols.http.exchange import JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.rabbitmq.call import ITEM_BYTES, ManagementCall

PAGE_SIZE = 100
PAGE_SIZE_MAX = 500
COLUMNS_MAX = 100

# This adds the costly fields to the items that it is given.
Completion = Callable[[list[JsonObject]], Awaitable[None]]
_Columns = dict[str, "_Columns"]


async def listed(
    call: ManagementCall, items: list[JsonObject], complete: Completion | None = None
) -> JsonReply:
    """Returns a list, or one page of it if the request has `page`.

    As in RabbitMQ, `name` filters only a paged list. The items have `vhost` and `name` if they
    have any, and are sorted by those unless the request has `sort`.
    """
    query = call.query
    columns = _columns_of(call)
    page = query.get("page")
    total = len(items)
    size = json_input.as_integer(query.get("page_size", PAGE_SIZE), "page_size", 1, PAGE_SIZE_MAX)
    number = 0 if page is None else json_input.as_integer(page, "page", 1)
    if number and (name := query.get("name")):
        items = await _named(call, items, name)
    sort = query.get("sort", "").split(".")
    if complete is not None and sort[0] and any(sort[0] not in item for item in items):
        await complete(items)
        complete = None
    await call.convert(len(items), partial(_sort, items, sort, call.is_set("sort_reverse")))
    filtered = len(items)
    if number:
        items = items[(number - 1) * size : number * size]
    if complete is not None:
        await complete(items)

    def render() -> Any:
        shown = _selected(items, columns)
        if not number:
            return shown
        return {
            "filtered_count": filtered,
            "item_count": len(items),
            "items": shown,
            "page": number,
            "page_count": -(-filtered // size),
            "page_size": size,
            "total_count": total,
        }

    return JsonReply(render, len(items) * ITEM_BYTES)


def single(call: ManagementCall, item: JsonObject, *, size: int = 0) -> JsonReply:
    """Returns one object with the requested columns."""
    return JsonReply(partial(_selected, item, _columns_of(call)), size)


def wants(call: ManagementCall, fields: Iterable[str]) -> bool:
    """Returns whether the response shows or is sorted by any of these top-level fields."""
    columns = _columns_of(call)
    sort = call.query.get("sort", "").partition(".")[0]
    return not columns or any(field in columns or field == sort for field in fields)


async def _named(call: ManagementCall, items: list[JsonObject], name: str) -> list[JsonObject]:
    if not call.is_set("use_regex"):
        name = name.lower()
        return [item for item in items if name in item.get("name", "").lower()]
    found = await call.patterns.matching(name, {item.get("name", "") for item in items})
    return [item for item in items if item.get("name", "") in found]


def _sort(items: list[JsonObject], path: list[str], is_reversed: bool) -> None:
    def place(item: JsonObject) -> tuple[Any, ...]:
        value: Any = item
        for field in path:
            value = value.get(field) if isinstance(value, dict) else None
            if value is None:
                break
        number = value if isinstance(value, int | float) else 0
        text = value if isinstance(value, str) else ""
        return number, text, item.get("vhost", ""), item.get("name", "")

    items.sort(key=place, reverse=is_reversed)


def _columns_of(call: ManagementCall) -> _Columns:
    """Returns the tree of the requested fields, in which an empty node stands for all fields."""
    names = [name for name in call.query.get("columns", "").split(",") if name]
    if len(names) > COLUMNS_MAX:
        raise bad_request("columns", f"has more than {COLUMNS_MAX} names")
    columns: _Columns = {}
    for name in sorted(names, key=len, reverse=True):  # `a` must come after `a.b` to override it.
        node = columns
        for field in name.split("."):
            node = node.setdefault(field, {})
        node.clear()
    return columns


def _selected(value: Any, columns: _Columns) -> Any:
    if columns and isinstance(value, list):
        return [_selected(item, columns) for item in value]
    if columns and isinstance(value, dict):
        return {
            name: _selected(one, columns[name]) for name, one in value.items() if name in columns
        }
    return value
