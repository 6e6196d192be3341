"""The rules of durable work, without asyncio, clock, randomness, logging or store.

``message.py``
    A durable message as it is stored, and its phase.
``transitions.py``, ``life_cycle.py``
    What can happen to a message, and the table of the phases in which it may.
``handler_life.py``, ``endings.py``
    The phases of a running handler, and what its end means for its attempt.
``entries.py``, ``matching.py``, ``warnings.py``
    A job's journal: which failures an attempt releases, which entry belongs to a step, and what a replay warns of.

The layers around it gather facts, pass them in with the time, and perform the effects that they get back.
"""
