"""``tools/chaos --pipeline STORE --mode sagas``: orders that must be either shipped or refunded, once."""
