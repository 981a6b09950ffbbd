"""The gRPC server for clients."""
