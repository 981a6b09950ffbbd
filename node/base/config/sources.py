"""Reads settings from flags, the environment and a TOML file, in that order of precedence.

An unknown key in the file is rejected as a typing error. For unknown variables, see near_misses.py.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import Field
from pathlib import Path
from typing import Any

from node.base.config.settings import SETTINGS, ConfigError, flag_of, variable_of
from node.base.config.values import ValueRefused

# In the file, `[tls]` followed by `mode = ...` is the same as `tls_mode = ...`.
FILE_TABLES = (
    *("tls", "auth", "oidc", "http", "sqs", "kafka", "amqp", "redis", "openwire", "stomp"),
    *("mqtt", "ldap"),
)


def read_settings(
    flags: Mapping[str, object], environment: Mapping[str, str], file: Path | None
) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for source, given in (
        (str(file), _read_file(file) if file else {}),
        ("environment", _from_environment(environment)),
        ("flag", {name: value for name, value in flags.items() if value is not None}),
    ):
        for setting in SETTINGS:
            if setting.name in given:
                values[setting.name] = _parse(setting, given[setting.name], source)
    return values


def _parse(setting: Field[Any], value: object, source: str) -> Any:
    where = {"flag": flag_of(setting.name), "environment": variable_of(setting.name)}
    try:
        return setting.metadata["parse"](value)
    except ValueRefused as error:
        raise ConfigError(setting.name, str(error), where.get(source, source)) from error


def _from_environment(environment: Mapping[str, str]) -> dict[str, object]:
    """A variable that is set to nothing counts as not set."""
    named = {setting.name: environment.get(variable_of(setting.name)) for setting in SETTINGS}
    return {name: value for name, value in named.items() if value}


def _read_file(path: Path) -> Mapping[str, object]:
    try:
        text = path.read_text("utf-8-sig")
    except OSError as error:
        raise ConfigError("config", f"cannot read {path}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        problem = f"line {line} is not valid UTF-8; save the file as UTF-8"
        raise ConfigError("config", f"{path} is not TOML: {problem}") from error
    try:
        content = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        problem = "it contains NUL; save the file as UTF-8" if "\0" in text else str(error)
        raise ConfigError("config", f"{path} is not TOML: {problem}") from error
    content = _flatten(content, path)
    known = [setting.name for setting in SETTINGS]
    unknown = [key for key in content if key not in known]
    if unknown:
        raise ConfigError(unknown[0], "there is no such setting", str(path))
    return content


def _flatten(content: Mapping[str, object], path: Path) -> dict[str, object]:
    """Replaces each of FILE_TABLES by the settings that it contains."""
    known = {setting.name for setting in SETTINGS}
    settings = {key: value for key, value in content.items() if key not in FILE_TABLES}
    for name in FILE_TABLES:
        entries = content.get(name, {})
        if not isinstance(entries, dict):
            raise ConfigError(name, f"must be a table, written [{name}]", str(path))
        for key, value in entries.items():
            if key in known and f"{name}_{key}" not in known:
                problem = f"must be written above the first table, not in [{name}]"
                raise ConfigError(key, problem, str(path))
            if f"{name}_{key}" in settings:
                raise ConfigError(f"{name}_{key}", f"is also set in [{name}]", str(path))
            settings[f"{name}_{key}"] = value
    return settings
