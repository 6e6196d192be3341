"""What an operator reads and changes directly in a store, so that no host needs to run."""
