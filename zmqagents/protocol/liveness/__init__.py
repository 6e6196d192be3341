"""Failure detection, departures and restarts (SPEC.md section 6.4)."""
