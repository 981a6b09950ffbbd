"""The connection layer that wire protocols share. See docs/internals/connections.md."""
