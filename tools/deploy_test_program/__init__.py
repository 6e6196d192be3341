"""Deploys examples/deploy, and changes and breaks it under load. ``tools/deploy-test`` starts it."""
