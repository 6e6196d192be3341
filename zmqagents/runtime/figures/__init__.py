"""Import paths of release 0.1.0. Nothing is defined here."""
