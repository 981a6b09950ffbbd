"""The tables of the settings file."""

from node.base.config.settings import SETTINGS
from node.base.config.sources import FILE_TABLES, _read_file, read_settings


def test_every_setting_can_be_written_in_its_table(tmp_path):
    file = tmp_path / "node.toml"
    for table in FILE_TABLES:
        names = [one.name for one in SETTINGS if one.name.startswith(f"{table}_")]
        lines = [f'{name.removeprefix(f"{table}_")} = "{name}"' for name in names]
        file.write_text("\n".join([f"[{table}]", *lines]))
        assert names
        assert _read_file(file) == {name: name for name in names}


def test_a_table_does_not_change_the_general_setting_of_the_same_name(tmp_path):
    file = tmp_path / "node.toml"
    file.write_text('listen = "a:1"\n[amqp]\nlisten = "a:2"\n[kafka]\nadvertise = "a:3"')
    expected = {"listen": "a:1", "amqp_listen": "a:2", "kafka_advertise": "a:3"}
    assert read_settings({}, {}, file) == expected
