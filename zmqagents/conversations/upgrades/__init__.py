"""Reads what earlier releases have stored of conversations. No other part of ``conversations`` names a release.

- ``records`` converts a record to the present form as it is read.
- ``turn_format`` and ``digests`` have what can't be converted: the steps of an unfinished turn, and hashes.
- ``trust`` reads a turn that doesn't say who has sent it.
- ``hashed_classes`` keeps the hashes of messages from changing.
"""
