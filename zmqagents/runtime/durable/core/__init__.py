"""The rules of durable work, without asyncio, clock, randomness, logging or store.

``message.py``
    A durable message as it is stored, and its phase.
``transitions.py``, ``life_cycle.py``
    What can happen to a message, and the table of the phases in which it may.
``endings.py``
    What the end of a handler means for its attempt.
``entries.py``, ``matching.py``
    A job's journal: which failures an attempt releases, and which entry belongs to a step.

The layers around it gather facts, pass them in with the time, and perform the effects that they get back.
"""
