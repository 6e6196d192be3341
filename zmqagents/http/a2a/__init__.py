"""A2A 1.0 on the SDK's transports. It needs the extra ``a2a``."""
