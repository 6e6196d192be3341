"""Lets AutoGen's own gRPC workers join a cluster unchanged (docs/grpc-gateway.md). Needs the extra ``grpc``."""
