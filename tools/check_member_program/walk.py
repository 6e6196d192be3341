"""A random walk of calls, events and faults, and what must hold at its end (SPEC.md section 8).

The steps depend only on the seed, but what they meet depends on the member's timing. A failure may not recur, so walks
aren't shrunk: they are short, and each has a new link and a new agent, so that it can run alone.
"""

from __future__ import annotations

import itertools
import random
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from tools.check_member_program.link import JSON, WHOLE_BYTES, Link
from tools.check_member_program.wire import FORMS, PART_BYTES, ViolationError, require, shown
from zmqagents.errors import WireCode
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.frames import ErrorCode

STEPS = 25
MAX_RESETS = 2  # a member gives an event up after 3 crashes
SIZES = [0] * 10 + [4_097, PART_BYTES + 1, WHOLE_BYTES, WHOLE_BYTES + 1, WHOLE_BYTES + 1]
TIMEOUTS_MS = [None, None, None, 0, 600_000, 2**31, 2**32, 2**63 - 1]

CHOICES: dict[str, dict[str, Sequence[object]]] = {
    "call": {
        "verb": ["note", "wait", "ask", "tell"],
        "size": SIZES,
        "timeout_ms": TIMEOUTS_MS,
        "chain": [None, 2**63 - 1],
    },
    "publish": {"size": SIZES},
    "cancel": {"index": [-1, 0, 1, 2]},
    "cancel_unread": {},
    "exchange": {
        "pieces": [0, 1, 6, None],
        "skip": [-4, -1, 0, 0, 1],
        "batch": [1, 2, 5],
        "form": FORMS,
        "loses": [False, True],
    },
    "respond": {"error": [None, None, ErrorCode.UNDELIVERABLE, ErrorCode.RAISED]},
    "greet": {},
    "reset": {"says_bye": [False, True]},
}
"""The steps, which are methods of Walk, and the values of their arguments."""
WEIGHTS = {"call": 6, "exchange": 5, "publish": 4, "respond": 2}

_ids = itertools.count(1)


@dataclass
class _Call:
    verb: str
    request: f.Request
    number: int
    allowed_errors: set[int]

    def __str__(self) -> str:
        remark = " (cancelled)" if ErrorCode.CANCELLED in self.allowed_errors else ""
        return f"`{self.verb} {self.request.call_id}`{remark}"


def _message(verb: str, message_id: int, size: int) -> bytes:
    return f'"{verb} {message_id} '.ljust(size - 1, "x").encode() + b'"'


def _text_of(payload: f.MessagePayload) -> str:
    try:
        return msgspec.json.decode(bytes(payload), type=str)
    except msgspec.MsgspecError, UnicodeError:
        raise ViolationError("8.7", f"{shown(payload)} is no JSON string") from None


def _id_in(payload: f.MessagePayload) -> int:
    found = re.fullmatch(r"(?:ask|tell) (\d+) x*", _text_of(payload))
    if found is None:
        raise ViolationError("8.7", f"{shown(payload)} is not the message that the probe has received")
    return int(found[1])


class Walk:
    """Messages are known by one number, which is their call id and the second word of their text."""

    def __init__(self, link: Link, seed: int, seen: Counter[str]) -> None:
        self._link = link
        self._random = random.Random(seed)
        self._seen = seen
        self._agent = f"probe/é/{seed}"
        self._resets = 0
        self._calls: dict[int, _Call] = {}  # the unanswered ones
        self._events: dict[int, f.Event] = {}  # the unfinished ones, by sequence number
        self._published: list[int] = []
        self._must_run: set[int] = set()
        self._must_not_run: set[int] = set()
        self._asked: set[int] = set()
        self._must_be_told: set[int] = set()
        self._told: dict[int, str] = {}  # the member's message ids
        self._log: list[str] = []

    def run(self, steps: list[str]) -> None:
        """Take random steps of these kinds, and check the outcome. Raises ViolationError."""
        self._link.reset()
        weights = [WEIGHTS.get(step, 1) for step in steps]
        for step in self._random.choices(steps, weights, k=STEPS):
            arguments = {name: self._random.choice(values) for name, values in CHOICES[step].items()}
            self._link.wire.note(f"-- {step}({', '.join(f'{name}={value}' for name, value in arguments.items())})")
            getattr(self, step)(**arguments)
        self._finish()

    # -- steps -------------------------------------------------------------------------------------------------

    def call(self, verb: str, size: int = 0, timeout_ms: int | None = None, chain: int | None = None) -> int:
        """Queue a call, and return its id."""
        call_id = next(_ids)
        body = _message(verb, call_id, size)
        request = f.Request(call_id, self._agent, f"m{call_id}", None, "str", JSON, timeout_ms, 0, None, body, chain)
        errors: set[int] = {ErrorCode.DEADLINE} if timeout_ms == 0 else set()
        self._calls[call_id] = _Call(verb, request, self._link.queue(request), errors)
        return call_id

    def publish(self, size: int) -> None:
        """Queue an event."""
        event_id = next(_ids)
        body = _message("note", event_id, size)
        event = f.Event("t", "s", f"m{event_id}", None, [self._agent], "str", JSON, 0, None, body)
        self._events[self._link.queue(event)] = event
        self._published.append(event_id)

    def cancel(self, index: int) -> None:
        """Queue the CANCEL of an unanswered call, if there is one."""
        if not self._calls:
            return
        call_id, call = list(self._calls.items())[index % len(self._calls)]
        if self._link.drop_pieces(call.number):
            self._must_not_run.add(call_id)
        call.allowed_errors.add(ErrorCode.CANCELLED)
        self._link.queue(f.Cancel(call_id))

    def cancel_unread(self) -> None:
        """Send a call and its CANCEL in one envelope, as a member finds them after a pause."""
        self._link.transmit(self._link.acked)  # closes any gap, which would make the member drop the envelope
        self._must_not_run.add(self.call("note"))
        self.cancel(-1)
        self._link.transmit(self._link.written)

    def exchange(self, *, pieces: int | None, skip: int, batch: int, form: str, loses: bool) -> None:
        """Send what is queued, and read. ``skip`` loses frames or, if negative, repeats them."""
        self._link.queue_pieces(pieces)
        self._link.loses_next_data = loses
        self._link.transmit(max(0, self._link.written + skip), batch, form)
        self._link.read(30)

    def greet(self) -> None:
        """Send HELLO on the link that is up, as after a change of path."""
        self._link.greet()

    def reset(self, *, says_bye: bool) -> None:
        """Lose the link. Unanswered calls have an unknown outcome, and unfinished events are sent again."""
        if self._resets == MAX_RESETS:
            return
        self._resets += 1
        self._seen["resets"] += 1
        self.respond()
        if says_bye:
            self._link.control(f.Bye(WireCode.ILLEGAL_NOW, "a test of the reset"))
        self._link.reset()
        self._calls.clear()
        again = [replace(event, losses=event.losses + 1) for event in self._events.values()]
        self._events = {self._link.queue(event): event for event in again}

    def respond(self, error: ErrorCode | None = None) -> None:
        """Handle what the member has sent. Its calls get ``error``, if that is given."""
        while self._link.inbox:
            number, frame = self._link.inbox.popleft()
            match frame:
                case f.Reply() | f.Error():
                    self._answered(frame)
                case f.EventDone():
                    self._finished(frame)
                case f.Request():
                    self._serve(frame, error)
                case f.Event():
                    self._hear(number, frame)
                case f.Census():
                    self._link.queue(f.Claim(frame.token, True, []))
                case f.Agent():
                    self._link.queue(f.Error(frame.call_id, ErrorCode.UNDELIVERABLE, "", "", b""))

    # -- what the member sends ---------------------------------------------------------------------------------

    def _answered(self, frame: f.Reply | f.Error) -> None:
        call_id = frame.call_id
        require(call_id in self._calls, "8.2", f"a response to call {call_id}, which is not open")
        call = self._calls.pop(call_id)
        self._seen["responses"] += 1
        if isinstance(frame, f.Error):
            require(frame.code in call.allowed_errors, "8.3", f"the call `{call.verb}` has ended with {shown(frame)}")
            if frame.code == ErrorCode.DEADLINE:
                self._must_not_run.add(call_id)
            return
        require((frame.type_name, frame.content_type) == ("str", JSON), "8.7", f"call {call_id} returns no str in JSON")
        text = _text_of(frame.payload)
        if call.verb == "log":
            self._log = text.split()
            return
        wrong = f"call {call_id} has returned {shown(frame.payload)} instead of {shown(call.request.payload)}"
        require(text == _text_of(call.request.payload), "8.2", wrong)
        if call.verb == "note":
            self._must_run.add(call_id)
        elif call.verb == "tell":
            self._must_be_told.add(call_id)
        elif call.verb == "ask":
            require(call_id in self._asked, "8.2", f"call {call_id} has returned before its nested call")

    def _finished(self, frame: f.EventDone) -> None:
        for number in frame.numbers:
            require(number in self._events, "8.5", f"EVENT_DONE for frame {number}, which is no unfinished EVENT")
            del self._events[number]
            self._seen["finished events"] += 1

    def _serve(self, request: f.Request, error: ErrorCode | None) -> None:
        outer_id = _id_in(request.payload)
        require(outer_id not in self._asked, "8.2", f"`ask {outer_id}` was sent again, although it may have run")
        require(request.chain is not None, "8.2", "a nested call names no chain")
        self._seen["calls from the member"] += 1
        outer = self._calls.get(outer_id)
        if outer is not None:
            require(outer.request.chain in (None, request.chain), "8.2", "a nested call names another chain")
            if error is not None:
                outer.allowed_errors.add(ErrorCode.RAISED)
        if error is not ErrorCode.UNDELIVERABLE:
            self._asked.add(outer_id)
        if error is None:
            self._link.queue(f.Reply(request.call_id, "str", JSON, request.payload))
        else:
            self._link.queue(f.Error(request.call_id, error, "ValueError", "a test", b""))

    def _hear(self, number: int, event: f.Event) -> None:
        outer_id = _id_in(event.payload)
        if outer_id in self._told:
            require(event.message_id == self._told[outer_id], "8.5", "a resent event has another message id")
            require(event.losses, "8.5", "a resent event counts no loss")
        self._told[outer_id] = event.message_id
        self._seen["events from the member"] += 1
        self._link.queue(f.EventDone([number]))

    # -- the end -----------------------------------------------------------------------------------------------

    def _finish(self) -> None:
        self._link.wire.note("-- the path is mended, and everything must end")
        for index, call in enumerate(self._calls.values()):
            if call.verb == "wait":
                self.cancel(index)
        self._link.transmit(self._link.acked)
        self._settle()
        self.call("log")
        self._settle()
        self._check_log()

    def _settle(self) -> None:
        def is_settled() -> bool:
            self.respond()
            self._link.flush()
            return self._why_not_settled() is None

        self._link.wait(is_settled)
        violation = self._why_not_settled()
        if violation is not None:
            raise violation

    def _why_not_settled(self) -> ViolationError | None:
        if self._link.acked < self._link.written:
            return ViolationError("5", f"the frames after number {self._link.acked} are never acknowledged")
        if self._calls:
            calls = ", ".join(map(str, self._calls.values()))
            return ViolationError("8.2", f"these calls get no response: {calls}")
        if self._events:
            return ViolationError("8.5", f"the frames {list(self._events)} get no EVENT_DONE")
        untold = self._must_be_told - self._told.keys()
        if untold:
            return ViolationError("8.5", f"the events that the calls {sorted(untold)} have published never arrive")
        return None

    def _check_log(self) -> None:
        require(all(word.isdecimal() for word in self._log), "8.2", f"`log` has a wrong response: {shown(self._log)}")
        log = [int(word) for word in self._log]
        runs = Counter(log)
        for event_id in self._published:
            require(runs[event_id] == 1, "8.5", f"event m{event_id} was handled {runs[event_id]} times")
        for call_id in sorted(self._must_not_run):
            require(not runs[call_id], "8.2", f"call {call_id} was started after its CANCEL or its deadline")
        for call_id in sorted(self._must_run | runs.keys()):
            require(runs[call_id] == 1, "8.2", f"call {call_id} was handled {runs[call_id]} times")
        events = [one for one in log if one in self._published]
        require(events == self._published, "5.1", f"one publisher's events were handled in the order {events}")
