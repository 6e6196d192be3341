"""zmqagents: users who each send one photo over HTTP to an agent of the option ``framework``, and leave."""

from __future__ import annotations

import asyncio
import base64
import os
import resource
import sys
from collections.abc import AsyncIterator

from benchmarks.serving import Command

from .base import Adapter
from .databases import Database
from .zmqagents_long_turns import LongTurnHost, Script, TurnGateway, TurnTaker

_RSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1024


def _peak_mb() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * _RSS_UNIT_BYTES / 1e6


class MeasuringScript(Script):
    """Notes the worker's peak memory at each model call."""

    def __init__(self) -> None:
        super().__init__()
        self.peaks_mb: list[float] = []

    def tokens(self, messages: int) -> AsyncIterator[str]:
        """See Script."""
        self.peaks_mb.append(_peak_mb())
        return super().tokens(messages)


class PhotoHost(LongTurnHost):
    """The worker."""

    script_class = MeasuringScript
    _script: MeasuringScript

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"peaks_mb": self.peaks_mb}

    async def peaks_mb(self) -> list[float]:
        """Return the peak resident memory up to each model call, and up to now."""
        return [*self._script.peaks_mb, _peak_mb()]


class PhotoGateway(TurnGateway):
    """The web server."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"peak_mb": self.peak_mb}

    async def peak_mb(self) -> float:
        """Return the peak resident memory so far."""
        return _peak_mb()


class PhotoSender(TurnTaker):
    """The users."""

    _users = 0

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"send_photos": self.send_photos}

    async def send_photos(self, users: int, at_once: int, size_bytes: int) -> None:
        """Take a turn with a photo in new conversations, until so many users have done that since the start."""

        async def send() -> None:
            while self._users < users:
                self._users += 1
                photo = {"media_type": "image/jpeg", "content": base64.b64encode(os.urandom(size_bytes)).decode()}
                await self.take_turn(f"user-{self._users}", [photo])

        await asyncio.gather(*(send() for _ in range(at_once)))


ADAPTER = Adapter(PhotoSender, PhotoHost, Database, PhotoGateway)
