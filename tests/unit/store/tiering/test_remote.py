"""Checks the threads behind the remote store, a shared folder, and the settings that name one."""

import asyncio
import threading

import pytest

from node.base import config
from node.server.node import remote_store_of
from node.store.objects.folder import FolderStore
from node.store.objects.store import StoreFailed
from node.store.tiering import remote


def configured(**settings):
    return config.load({"node_id": 1, "data_dir": "/data", **settings}, {})


async def test_a_shared_folder_is_used_once_it_is_mounted(tmp_path):
    store = remote_store_of(configured(remote_store=str(tmp_path / "mount")))
    for request in (store.put("c/2/a", b"x"), store.get("c/2/a"), store.folders("c/")):
        with pytest.raises(StoreFailed, match="mount"):
            await request
    (tmp_path / "mount").mkdir()
    await store.put("c/2/a", b"0123456789")
    parts = [await store.get("c/2/a", *part) for part in ((2, 3), (8, 5), (20, 1), (7,))]
    assert parts == [b"234", b"89", b"", b"789"]
    assert await store.get("c/2/b", 0, 1) is None
    assert (await store.folders("c/"), list(await store.files("c/"))) == (["c/2/"], ["c/2/a"])
    await store.delete("c/2/a")
    await store.delete("c/2/a")
    assert await store.folders("c/") == []


async def test_hanging_uploads_time_out_and_delay_no_read(tmp_path, monkeypatch):
    monkeypatch.setattr(remote, "UPLOAD_TIMEOUT_S", 0.1)
    released, uploading = threading.Event(), []

    class Hanging(FolderStore):
        def put(self, name, data):
            uploading.append(threading.current_thread())
            released.wait()

    (tmp_path / "file").write_bytes(b"data")
    store = remote.ThreadedStore("folder", lambda: Hanging(tmp_path))
    try:
        puts = [store.put(str(number), b"") for number in range(3 * remote.UPLOAD_THREADS)]
        errors = await asyncio.gather(*puts, return_exceptions=True)
        assert {str(error) for error in errors} == {"folder: no answer in 0.1 s"}
        assert await store.get("file") == b"data"
        assert 0 < len(uploading) <= remote.UPLOAD_THREADS
        assert all(thread.daemon for thread in uploading)
        assert not store._uploads._waiting
    finally:
        released.set()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"remote_store": "relative/folder"}, "neither"),
        ({"remote_store": "s3:/bucket"}, "neither"),
        ({"remote_store": "/data/remote"}, "inside data_dir"),
        ({"remote_store": "/mnt", "remote_store_endpoint": "http://127.0.0.1:1"}, "needs a remote"),
        ({"remote_store": "s3://bucket", "remote_store_endpoint": "127.0.0.1:1"}, "URL"),
        ({"remote_cache_bytes": "1MiB"}, "remote_cache_bytes"),
    ],
)
def test_unusable_settings_are_refused(settings, message):
    with pytest.raises(config.ConfigError, match=message):
        configured(**settings)
