"""The commands that create, inspect and promote mirrors."""
