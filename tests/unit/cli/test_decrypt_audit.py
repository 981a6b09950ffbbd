"""The audit file of an encrypted node, and the command that reads it."""

import json

from node.api.auth.audit import AuditLog
from node.api.auth.permissions import AuthMethod, Principal
from node.base.encryption.keys import Key, Keyring
from node.cli.root import run
from quorumq.v1 import admin_pb2

OLD, NEW = Key(b"o" * 32), Key(b"n" * 32)


async def test_lines_follow_the_current_key_and_unreadable_ones_are_reported(tmp_path, capsys):
    path, keys = tmp_path / "audit", tmp_path / "keys"
    rings = iter([Keyring((OLD,)), Keyring((NEW, OLD))])
    clear, sealed = AuditLog(path, 1), AuditLog(path, 1, lambda: next(rings))
    for log, topic in ((clear, "before"), (sealed, "secret-1"), (sealed, "secret-2")):
        request = admin_pb2.DeleteTopicRequest(name=topic)
        log.change("DeleteTopic", Principal("ada", AuthMethod.PASSWORD), "", request, "OK")
    clear.close()
    sealed.close()
    assert "secret" not in path.read_text()

    def decrypt(*held):
        keys.touch(mode=0o600)
        keys.write_text("\n".join(key.text for key in held))
        code = run(["key", "decrypt-audit", str(path), f"--encryption-key-file={keys}"])
        out, err = capsys.readouterr()
        return code, [json.loads(line)["request"]["name"] for line in out.splitlines()], err

    assert decrypt(NEW, OLD) == (0, ["before", "secret-1", "secret-2"], "")
    path.write_text(path.read_text() + path.read_text().splitlines()[-1][:60])
    code, topics, err = decrypt(NEW)
    assert (code, topics) == (1, ["before", "secret-2"])
    assert f"line 2: it needs key {OLD.id}" in err
    assert "line 4: it is damaged" in err
