"""tools/check-member: a correct peer on a bad path, which checks all that the other member does."""
