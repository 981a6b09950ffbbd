"""Reads definitions files without a cluster."""

import json
from pathlib import Path

import pytest

from node.definitions.parse import sections
from node.definitions.parse.document import dump, parse
from node.definitions.parse.file import read_definitions
from node.definitions.rabbitmq.export import Export
from node.definitions.source import DefinitionsSource
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from node.store.metadata import kinds


def test_each_kind_of_catalog_row_has_a_section_unless_it_is_a_secret_or_state():
    covered = {section.rows for section in sections.SECTIONS}
    assert set(kinds.KINDS) - covered == {kinds.TOKEN, kinds.PRODUCER}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text",
    [
        "---\r\nx-all: &all {name: a}\r\nqueues:\r\n- {<<: *all, name: 007}\r\n- name: 📦 \r\n---",
        json.dumps({"queues": [{"name": "007"}, {"name": "📦"}]}, indent="\t", ensure_ascii=False),
    ],
    ids=["yaml", "json"],
)
def test_files_are_read_as_editors_save_them(text, encoding):
    assert [item.name for item in read_definitions(text.encode(encoding), Path()).lines] == [
        "007",
        "📦",
    ]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_json_may_escape_a_character_as_a_surrogate_pair(encoding):
    data = json.dumps({"queues": [{"name": "📦"}]}).encode(encoding)
    assert [item.name for item in read_definitions(data, Path()).lines] == ["📦"]


@pytest.mark.parametrize(("encoding", "line"), [("cp1252", 2), ("utf-16-le", 1), ("utf-32", 1)])
def test_other_encodings_are_refused_with_a_remedy(encoding, line):
    with pytest.raises(InvalidDefinitions, match=f"line {line}: .* save the file as UTF-8"):
        parse("queues:\n- name: büro\n".encode(encoding))


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("# nothing", "the file is empty"),
        ("queus: []", "line 1: queus: is unknown; did you mean queues?"),
        ("queues:\n\t- name: a", "indent with spaces"),
        ("queues: []\nqueues: []", "line 2: the file: queues is given twice"),
        ("queues:\n- name: a\n- name: a", "line 3: queues[1]: is already defined in line 2"),
        ("topics:\n- name: a\n  retention_ms: soon", "line 3: topics[0].retention_ms: "),
        ("topics: [{name: a, partitions: 0}, {name: b c}]", "1 to 1000\nline 1: topics[1]"),
        ("bindings:\n- source: a\n  queue: b\n  routing_key: #", "routing_key: has no value"),
        ("{namespaces: a, queues: [{name: b}]}", "does not list default"),
        ("schedules: [{name: a, queue: b, delay_ms: 1h}]", "needs cron or endless"),
        ("users: [{name: a, password: top-secret}]", "not the password itself"),
        ("users: [{name: a, password: {env: NO_SUCH_PASSWORD}}]", "NO_SUCH_PASSWORD is not set"),
        ("queues: &a [*a]", "more than 40 levels"),
        ("[" * 50, "more than 40 levels"),
    ],
)
def test_an_error_names_its_place(text, error):
    with pytest.raises(InvalidDefinitions) as raised:
        read_definitions(text.encode(), Path())
    assert error in str(raised.value)
    assert "top-secret" not in str(raised.value)


def test_a_password_file_is_found_beside_the_definitions(tmp_path):
    (tmp_path / "ada").write_bytes(b"top-secret\r\n")
    file = read_definitions(b"users: [{name: ada, password: {file: ada}}]", tmp_path)
    assert [user.password for user in file.of(sections.USERS).values()] == ["top-secret"]


def test_a_policy_can_have_a_negative_priority():
    text = b"policies: [{name: a, pattern: '', priority: -1, settings: {length_max: 1}}]"
    assert [
        one.priority for one in read_definitions(text, Path()).of(sections.POLICIES).values()
    ] == [-1]


@pytest.mark.parametrize(
    ("text", "is_export"),
    [
        ('{"vhosts": [{"name": "shop"}], "queues": [{"name": "jobs"}]}', True),
        ('{"queues": [{"name": "jobs", "vhost": "/", "durable": true}]}', True),
        ('{"x-tags": ["vhost"], "queues": [{"name": "a", "arguments": {"vhost": 1}}]}', False),
    ],
)
def test_a_hand_written_file_of_rabbitmq_needs_no_version(text, is_export):
    content = DefinitionsSource.parse(text.encode(), "file").content
    assert isinstance(content, Export) == is_export


def test_the_error_for_an_unknown_key_lists_each_valid_key_once():
    with pytest.raises(InvalidDefinitions) as refusal:
        read_definitions(b"queues: [{name: jobs, zzz: 1}]", Path())
    keys = str(refusal.value).partition("is unknown; use ")[2].split(", ")
    assert "length_max" in keys
    assert len(keys) == len(set(keys))


def test_a_damaged_limit_or_export_is_refused_at_its_place():
    limit = '{"component": "vhost-limits", "name": "limits", "value": {"max-queues": "n/a"}}'
    export = f'{{"rabbit_version": "4.2.5", "parameters": [{limit}]}}'
    for text, problem in {
        export: r"parameters\[0\].value: max-queues must be an integer",
        '{"rabbit_version": "4.2.5", "queues": [],}': "line 1.*rabbit_version",
        "virtual_hosts: [{namespace: '', queues_max: 0}]": "line 1.*namespace: is empty",
    }.items():
        with pytest.raises(InvalidDefinitions, match=problem):
            DefinitionsSource.parse(text.encode(), "file")


@pytest.mark.parametrize(
    ("spelling", "expected"),
    [
        *[(text, True) for text in ("true", "True", "TRUE", "!!bool 'true'")],
        *[(text, False) for text in ("false", "False", "FALSE")],
        *[("'True'", "True"), ("!!str true", "true"), ("!!str 5", "5"), ("tRue", "tRue")],
        *[("-5", -5), ("!!int '5'", 5), ("1E3", 1000.0), ("Null", None), ("1.2.3", "1.2.3")],
    ],
)
def test_an_argument_has_the_type_that_yaml_gives_it(spelling, expected):
    root = parse(f"a: {spelling}".encode())
    assert repr(root.plain()["a"]) == repr(expected)
    assert root.warnings == []


@pytest.mark.parametrize(
    "text", ["yes", "NO", "Off", "007", "089", "+49", "0x1F", "0o17", "1_000", ".5", "1:30", ".inf"]
)
def test_an_ambiguous_argument_stays_text_with_a_warning_and_is_exported_in_quotes(text):
    file = read_definitions(
        f"bindings:\n- source: a\n  queue: b\n  arguments:\n    c: {text}".encode(), Path()
    )
    (binding,) = map(sections.BINDINGS.write, file.of(sections.BINDINGS).values())
    assert binding["arguments"] == {"c": text}
    (warning,) = file.warnings
    assert warning.startswith("line 5: bindings[0].arguments.c: is read as text")
    assert read_definitions(dump({"bindings": [binding]}).encode(), Path()).warnings == []
