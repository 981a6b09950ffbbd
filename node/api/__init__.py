"""Provides the transport-free broker API on which every protocol adapter is built.

`broker.BrokerApi` is the entry point. Every call takes a `context.RequestContext`, passes through
`admission` and raises `node.base.rpc.errors.RequestRefused` on failure.
"""
