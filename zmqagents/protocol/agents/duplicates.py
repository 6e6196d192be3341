"""Events that come twice (SPEC.md section 8.5).

An event that was unfinished on a link that is lost is sent again by whoever sent it there. Its reader may live, and
have handled it, or have sent it on; and either of the two may come first. It is the same event: its handlers run once.
So what runs is remembered, and what is done for a while. Only events that were forwarded, or sent again after a loss,
have copies: the others are not looked up, and may share their ids.

A finished event is remembered as a number in an array: retaining an object for each would defeat memory reuse and the
CPU's caches.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable

from zmqagents.protocol.link.events import Origin, Receipt
from zmqagents.protocol.wire.frames import Event
from zmqagents.protocol.wire.ids import AgentKey

REMEMBERED_S = 60.0  # after the handler's end, at least; a lost link is noticed, and its events sent again, long before
MAX_REMEMBERED = 1 << 17  # beyond it, older ones are forgotten with the next tick; twice as many take 2 MiB
MAX_COPIES = 64  # of one event while its handler runs: a link is lost 8 times at most before it is given up
_FEW = 256


class Duplicates:
    """What agents here handle and have handled. ``finished`` tells the senders of copies that these are done."""

    __slots__ = (
        "_before",
        "_begun",
        "_done",
        "_finished",
        "_found",
        "_limit",
        "_most",
        "_now_s",
        "_resent_s",
        "_turned_s",
        "copies",
        "resent",
    )

    def __init__(self, finished: Callable[[Origin, int], None], limit: int = MAX_REMEMBERED) -> None:
        self._finished = finished
        self._limit = limit
        self.copies: dict[tuple[Receipt, AgentKey], list[Origin]] = {}
        """Those that came while the first one runs, by that and the recipient."""
        self._begun: dict[int, Receipt] = {}
        """What is unfinished, and some that has just ended, by what ``_part`` gives, as everywhere here."""
        self._most = _FEW
        """How many of them there may be before those that have ended are sorted out."""
        self._done = array("q")
        """What has ended since ``_turned_s``."""
        self._before = array("q")
        """What had ended before; forgotten all at once."""
        self._found: set[int] | None = None
        """The same as in both, to look for copies; None until one comes."""
        self._turned_s = 0.0
        self._now_s = 0.0
        """The time of the last tick, which is close enough here."""
        self.resent: set[int] = set()
        """What came again after a loss: the first copy may have been on its way all the time, and come yet."""
        self._resent_s = 0.0
        """When the last of them came."""

    def began(self, receipt: Receipt, event: Event, key: AgentKey) -> None:
        """A handler starts."""
        begun = self._begun
        # As ``_part``, whose call would take longer than what it does.
        identity = event.token or event.message_id
        begun[hash((identity, event.topic_type, event.topic_source, event.sender, key))] = receipt
        if len(begun) >= self._most:
            self._sort_out()

    def forget(self, event: Event, key: AgentKey) -> None:
        """The handler has not run to its end, so the event is no copy of itself if it comes again."""
        self._begun.pop(_part(event, key), None)

    def is_running(self, event: Event, key: AgentKey) -> bool:
        """Whether the recipient's handler has started and not ended."""
        receipt = self._begun.get(_part(event, key))
        return receipt is not None and receipt.unfinished > 0 and not (receipt.ended and key in receipt.ended)

    def _sort_out(self) -> None:
        """Keep nothing but the numbers of those that have ended."""
        begun = self._begun
        done = [part for part, receipt in begun.items() if receipt.unfinished <= 0]
        self._done.extend(done)
        if self._found is not None:
            self._found.update(done)
        self._begun = {part: receipt for part, receipt in begun.items() if receipt.unfinished > 0}
        self._most = 2 * len(self._begun) + _FEW

    def is_copy(self, event: Event, key: AgentKey, origin: Origin | None) -> bool:
        """Whether the recipient handles this very event, or has; then the copy is done when the first one is."""
        part = _part(event, key)
        if event.losses:
            if len(self.resent) >= self._limit:
                self.resent.clear()
            self.resent.add(part)
            self._resent_s = self._now_s
        elif not event.hops and part not in self.resent:
            return False
        receipt = self._begun.get(part)
        if receipt is None and not self._is_done(part):
            return False
        copies = None
        if receipt is not None and self.is_running(event, key):
            copies = self.copies.setdefault((receipt, key), [])
            if len(copies) >= MAX_COPIES:
                return False
        if origin is None:
            return True  # it is our own, and nobody has to be told
        if copies is None:
            self._finished(origin, 1)
        else:
            copies.append(origin)
        return True

    def _is_done(self, part: int) -> bool:
        if self._found is None:
            self._found = {*self._before, *self._done}
        return part in self._found

    def ended(self, receipt: Receipt, key: AgentKey) -> None:
        """The handler has ended: so are the copies that came meanwhile."""
        for copy in self.copies.pop((receipt, key), ()):
            self._finished(copy, 1)

    def tick(self, now_s: float) -> None:
        """Forget what was done too long ago to come again."""
        self._now_s = now_s
        if self.resent and now_s >= self._resent_s + REMEMBERED_S:
            self.resent.clear()
        self._sort_out()
        if now_s >= self._turned_s + REMEMBERED_S or len(self._done) >= self._limit:
            self._turned_s = now_s
            self._before, self._done, self._found = self._done, array("q"), None


def _part(event: Event, key: AgentKey) -> int:
    """What one recipient has to do with one event, however that came: the same for all copies, in 64 bits."""
    return hash((event.token or event.message_id, event.topic_type, event.topic_source, event.sender, key))
