"""What an operator can learn about one agent or job: the operation INSPECT (SPEC.md section 8.4)."""
