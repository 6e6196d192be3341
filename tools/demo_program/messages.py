"""The demo's messages: plain dataclasses, as in any AutoGen program."""

from __future__ import annotations

from dataclasses import dataclass

RESULTS_TOPIC = "results"

# The numbers to factorise, one call each.
NUMBERS = [8051, 10403, 65537, 97343, 123456, 510510, 999983, 1000001]


@dataclass
class Round:
    """For the coordinator: have all these numbers factorised."""

    numbers: list[int]
    publish: bool = False
    """Whether to publish an event at the end."""


@dataclass
class Task:
    """For a worker: factorise one number."""

    number: int


@dataclass
class Answer:
    """A worker's response, and the process that it came from."""

    factors: list[int]
    process: str
    asked: int
    """How often this agent has been called."""


@dataclass
class Finished:
    """The event that the coordinator publishes at the end of a round."""

    answers: int


@dataclass
class Research:
    """For a worker: a long job."""

    subject: str
