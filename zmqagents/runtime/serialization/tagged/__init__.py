"""JSON with a type table, for values whose annotations don't determine their classes."""
