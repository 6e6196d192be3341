"""What exists only for processes and stores of earlier releases. Each module says for which.

``runtime/autogen``, ``runtime/delivery`` and ``runtime/figures`` belong here too, but are import paths of 0.1.0.
"""
