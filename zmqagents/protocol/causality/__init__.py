"""What follows from one message causing another: causal order and idle detection (SPEC.md section 8.9)."""
