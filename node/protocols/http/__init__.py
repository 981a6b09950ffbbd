"""Serves the JSON API and the console's files. docs/protocols/http.md describes the protocol."""
