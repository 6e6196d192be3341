"""ConnectionManager, handshakes and paths through forwarders (SPEC.md sections 1, 4 and 12)."""
