"""Lets a restricted user run random commands of every protocol while its rights change.

Each module of `protocols` defines three coroutines, which take a `Session`:

- `command(session, draw)` sends a few random requests. It takes every choice from `draw`, so that
  it can be repeated with other names.
- `send(session, name, body)` and `read(session, name)` use a queue as an ordinary client would.

A protocol of MQTT topics or Redis channels has the prefix of its rights in `CHANNELS`, and
`publish(session, name)` and `subscribe(session, name)` instead of the last two.
"""
