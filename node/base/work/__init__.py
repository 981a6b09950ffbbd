"""Spreads long work over several iterations of the event loop."""
