"""Causal order and idle detection (SPEC.md section 8.9)."""
