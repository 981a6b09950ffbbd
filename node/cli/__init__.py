"""Implements the `quorumq` command. `root` lists the subcommands, which share `framework`."""
