"""The soak's verdict: how its measures differ between the second and the last third of a run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import mean
from typing import NamedTuple

MAX_GROWTH = 0.10
OBJECTS = "new objects"
NOISE_OBJECTS = 1_000  # the requests under way in a server, which has few other new objects


class Sample(NamedTuple):
    """All measures at one time."""

    progress: float
    """From 0 at the end of the warm-up to 1."""
    users: int
    """How many have come so far."""
    memory: Mapping[str, float]
    store: Mapping[str, float]


class Growth(NamedTuple):
    """The means of one measure."""

    name: str
    second: float
    last: float

    @property
    def is_excessive(self) -> bool:
        """Whether it has grown by more than ``MAX_GROWTH``, and than its noise."""
        noise = NOISE_OBJECTS if self.name.endswith(OBJECTS) else 0
        return self.last - self.second > max(self.second * MAX_GROWTH, noise)

    def __str__(self) -> str:
        return f"{self.name:24} {self.second:12,.0f} {self.last:12,.0f} {self.last / max(self.second, 1) - 1:+8.1%}"


def growths(samples: Sequence[Sample]) -> list[Growth]:
    """Raises ValueError if a third has too few samples."""
    second = [one for one in samples if 1 / 3 <= one.progress < 2 / 3]
    last = [one for one in samples if 2 / 3 <= one.progress <= 1]
    # The store's steady size is proportional to the load, of which a busy machine skips some. But it lags behind a
    # load that falls, so scaling it up would find growth in a store that shrinks.
    scale = min(_rate(second) / _rate(last), 1.0)
    return [
        *(
            Growth(name, mean(one.store[name] for one in second), scale * mean(one.store[name] for one in last))
            for name in last[0].store
        ),
        *(
            Growth(name, mean(one.memory[name] for one in second), mean(one.memory[name] for one in last))
            for name in last[0].memory
        ),
    ]


def _rate(samples: Sequence[Sample]) -> float:
    if not samples or samples[0].users == samples[-1].users:
        raise ValueError("a third of the run has served no users: raise --seconds")
    return (samples[-1].users - samples[0].users) / (samples[-1].progress - samples[0].progress)
