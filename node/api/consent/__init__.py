"""Previews the calls that remove messages, and refuses those that lack consent."""
