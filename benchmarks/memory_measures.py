"""How the memory of idle conversations is measured, and what bounding it costs turns with short texts."""

from __future__ import annotations

import secrets

from .measures import Sample
from .stages import Stage

USERS = 300
USERS_AT_ONCE = 8
PHOTO_BYTES = 2_000_000
PHOTOS_TIMEOUT_S = 600.0
SHORT_TURNS = 3  # of each conversation
SHORT_CONVERSATIONS_PER_S = 10  # of a round's length


async def _peaks_mb(stage: Stage, seconds: float) -> list[float]:
    """Return the worker's peak memory up to each user. The users come only once, so that rows can share them."""
    users = USERS if seconds >= 1 else USERS_AT_ONCE
    await stage.caller.ask("send_photos", PHOTOS_TIMEOUT_S, users=users, at_once=USERS_AT_ONCE, size_bytes=PHOTO_BYTES)
    [worker] = stage.servers
    peaks_mb: list[float] = await worker.ask("peaks_mb")
    return peaks_mb


async def peak_with_photos(stage: Stage, seconds: float) -> Sample:
    """Return the worker's peak resident memory in MB, after each user has sent a photo."""
    peaks_mb = await _peaks_mb(stage, seconds)
    [gateway] = stage.gateways
    return Sample(peaks_mb[-1], {"first turn": peaks_mb[0], "web server": await gateway.ask("peak_mb")})


async def growth_with_photos(stage: Stage, seconds: float) -> Sample:
    """Return that peak as a multiple of the peak after half of the users."""
    peaks_mb = await _peaks_mb(stage, seconds)
    half_mb = peaks_mb[len(peaks_mb) // 2]
    return Sample(peaks_mb[-1] / half_mb, {"MB at half": half_mb})


async def short_http_turn(stage: Stage, seconds: float) -> Sample:
    """Return the milliseconds of CPU time for a turn of a short conversation, in the worker and the web server."""
    conversations = max(round(SHORT_CONVERSATIONS_PER_S * seconds), 1)
    before_s = await stage.cpu_s()
    for _ in range(conversations):
        conversation = secrets.token_hex(8)
        for _ in range(SHORT_TURNS):
            await stage.caller.ask("take_turn", conversation=conversation)
    return Sample((await stage.cpu_s() - before_s) / (conversations * SHORT_TURNS) * 1e3, {})
