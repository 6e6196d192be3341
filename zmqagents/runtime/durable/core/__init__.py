"""The rules of durable work, without asyncio, clock, randomness, logging or store.

``message.py``
    A durable message as it is stored, and its phase.
``transitions.py``, ``life_cycle.py``
    The events that change a message, and the phases that allow each event.
``handler_life.py``, ``endings.py``
    The phases of a running handler, and the ways in which an attempt can end.
``entries.py``, ``matching.py``, ``warnings.py``
    A job's journal: its entries, the rules for rerunning steps and matching them to entries, and replay warnings.

Callers pass in the facts and the current time. The rules return decisions, which the callers carry out.
"""
