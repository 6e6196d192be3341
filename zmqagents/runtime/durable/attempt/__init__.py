"""Starts, interrupts and ends an attempt: one run of the handler of a job or reminder."""
