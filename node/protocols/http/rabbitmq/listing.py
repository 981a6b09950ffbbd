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
from node.protocols.http.rabbitmq.patterns import matching_names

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

    As in RabbitMQ, `name` filters only a paged list. The default order is by `vhost` and `name`.
    `complete` runs only on the returned items, unless the sort needs one of its fields.
    """
    query = call.query
    columns = _columns_of(call)
    page = query.get("page")
    total = len(items)
    page_size = json_input.as_integer(
        query.get("page_size", PAGE_SIZE), "page_size", 1, PAGE_SIZE_MAX
    )
    page_number = 0 if page is None else json_input.as_integer(page, "page", 1)
    if page_number and (name := query.get("name")):
        items = await _filter_by_name(call, items, name)
    sort_path = query.get("sort", "").split(".")
    if complete is not None and sort_path[0] and any(sort_path[0] not in item for item in items):
        await complete(items)
        complete = None
    await call.convert(len(items), partial(_sort, items, sort_path, call.is_set("sort_reverse")))
    filtered = len(items)
    if page_number:
        items = items[(page_number - 1) * page_size : page_number * page_size]
    if complete is not None:
        await complete(items)

    def render() -> Any:
        shown = _selected(items, columns)
        if not page_number:
            return shown
        return {
            "filtered_count": filtered,
            "item_count": len(items),
            "items": shown,
            "page": page_number,
            "page_count": (filtered + page_size - 1) // page_size,
            "page_size": page_size,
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


async def _filter_by_name(
    call: ManagementCall, items: list[JsonObject], name: str
) -> list[JsonObject]:
    if not call.is_set("use_regex"):
        name = name.lower()
        return [item for item in items if name in item.get("name", "").lower()]
    names = {item.get("name", "") for item in items}
    found = await call.pattern_budget.run(matching_names(name, names))
    return [item for item in items if item.get("name", "") in found]


def _sort(items: list[JsonObject], path: list[str], is_reversed: bool) -> None:
    def sort_key(item: JsonObject) -> tuple[Any, ...]:
        value: Any = item
        for field in path:
            value = value.get(field) if isinstance(value, dict) else None
            if value is None:
                break
        number = value if isinstance(value, int | float) else 0
        text = value if isinstance(value, str) else ""
        return number, text, item.get("vhost", ""), item.get("name", "")

    items.sort(key=sort_key, reverse=is_reversed)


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
