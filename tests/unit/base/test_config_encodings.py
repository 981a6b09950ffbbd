"""Configuration files work as editors save them and as people type them."""

from pathlib import Path

import pytest

from node.base import config

TEXT = 'node_id = 1\ndata_dir = "data"\nzone = "Zürich"\n'


def load(folder: Path, content: bytes) -> config.NodeConfig:
    path = folder / "node.toml"
    path.write_bytes(content)
    return config.load(environment={}, file=path)


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_byte_order_marks_and_line_endings(tmp_path: Path, encoding: str, newline: str) -> None:
    loaded = load(tmp_path, TEXT.replace("\n", newline).encode(encoding))
    assert (loaded.node_id, loaded.zone) == (1, "Zürich")


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (TEXT.encode("cp1252"), "line 3 is not valid UTF-8"),
        (TEXT.encode("utf-16"), "line 1 is not valid UTF-8"),
        ("node_id = 1".encode("utf-16-le"), "it contains NUL"),
    ],
)
def test_other_encodings_are_rejected_with_a_remedy(
    tmp_path: Path, content: bytes, cause: str
) -> None:
    with pytest.raises(config.ConfigError, match=f"node.toml .* {cause}; save the file as UTF-8"):
        load(tmp_path, content)


@pytest.mark.parametrize(("typed", "level"), [("INFO", "info"), ("Warn", "warning")])
def test_keywords_ignore_case(tmp_path: Path, typed: str, level: str) -> None:
    loaded = load(tmp_path, f'{TEXT}log_level = "{typed}"\nlog_format = "JSON"'.encode())
    assert (loaded.log_level, loaded.log_format) == (level, "json")


@pytest.mark.parametrize("name", [s.name for s in config.SETTINGS if "_ms" in s.name])
def test_every_duration_accepts_a_unit(tmp_path: Path, name: str) -> None:
    assert getattr(load(tmp_path, f'{TEXT}{name} = "1.5s"'.encode()), name) == 1_500
