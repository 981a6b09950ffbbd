"""The options of `quorumq mirror create` that describe the source and its login."""

import click
import pytest

from node.cli.framework.failures import CommandFailed
from node.cli.mirrors.source import naming_flags, source_arguments
from node.cli.root import cli

PEM = "-----BEGIN CERTIFICATE-----\n"


def invoked(url, *options):
    create = cli.get_command(None, "mirror").commands["create"]
    return create.make_context("create", ["name", "--from", url, *options])


def parsed(url, **given):
    flags = [f"--source-{name.replace('_', '-')}={value}" for name, value in given.items()]
    arguments = source_arguments(url, invoked(url, *flags).params)
    return {name: value for name, value in arguments.items() if value}


@pytest.mark.parametrize(
    ("url", "source", "rest"),
    [
        ("quorumq://a:1,b:2", "quorumq://a:1,b:2", {}),
        (
            "amqps://u%40x:p%3A@h/%2F",
            "amqp://h/%2F",
            {"user": "u@x", "password": "p:", "tls": True},
        ),
        ("REDISS://:p@h:1/2", "redis://h:1/2", {"password": "p", "tls": True}),
        ("sqs://key:a/b#c?d@e@h", "sqs://h", {"user": "key", "password": "a/b#c?d@e"}),
        ("stomp+ssl://[::1]:1", "stomp://[::1]:1", {"tls": True}),
    ],
)
def test_the_login_and_tls_are_taken_out_of_the_url(url, source, rest):
    assert parsed(url) == {"source": source, **rest}


@pytest.mark.parametrize(
    ("url", "given"),
    [
        ("u:hunter2@h", {}),
        ("u:hunter2@amqp://h", {}),
        ("amqp://u:hunter2@", {}),
        ("redis://h?password=hunter2", {}),
        ("amqp://u:hunter2@h", {"user": "other"}),
        ("amqp://u:hunter2@h", {"password_file": "file"}),
        ("amqp://u:hunter2@h", {"ca_file": "missing"}),
    ],
)
def test_an_error_does_not_repeat_the_password(url, given):
    with pytest.raises(click.UsageError) as raised:
        parsed(url, **given)
    assert "hunter2" not in raised.value.message


def test_a_file_takes_precedence_over_the_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("QUORUMQ_SOURCE_PASSWORD", "exported")
    assert parsed("kafka://h")["password"] == "exported"
    (file := tmp_path / "secret").write_text("stored\n")
    assert parsed("kafka://h", password_file=str(file))["password"] == "stored"


def test_certificates_imply_tls_and_are_checked(tmp_path):
    (file := tmp_path / "pem").write_text(PEM)
    assert parsed("kafka://h", ca_file=file) == {"source": "kafka://h", "tls": True, "ca_pem": PEM}
    with pytest.raises(click.UsageError, match="need each other"):
        parsed("kafka://h", cert_file=file)
    file.write_text("text")
    with pytest.raises(click.UsageError, match="not in PEM format"):
        parsed("kafka://h", ca_file=file)


@pytest.mark.parametrize("name", ["password", "token", "key", "cert", "ca"])
def test_the_credentials_of_the_two_clusters_stay_apart(name):
    assert invoked("kafka://h", f"--source-{name}-file=theirs").obj.security == {}
    context = invoked("kafka://h", f"--{name}-file=ours")
    assert context.obj.security == {f"{name}_file": "ours"}
    assert "ours" not in context.params.values()


def test_a_refusal_names_options_instead_of_fields():
    with pytest.raises(CommandFailed) as raised, naming_flags():
        raise CommandFailed("BAD_CONFIG", "Set config.ca_pem, or tls to true", exit_code=5)
    assert raised.value.message == "Set --source-ca-file, or --source-tls"
    assert raised.value.exit_code == 5
