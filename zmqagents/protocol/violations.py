"""Distinguishes a faulty peer from a late or repeated envelope (SPEC.md sections 4 and 5).

A link drops frames of another session, duplicates, and frames after a gap, because reconnections cause all three. If a
peer's own mistake causes them, its calls would hang in silence. So each function here looks for proof that no correct
peer can have sent the input, and then raises RemoteProtocolError, which is logged and sent to the peer in BYE.
"""

from __future__ import annotations

from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.link.link import GAP_AGAIN_S
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire import frames as f

GAP_TOKEN = 2**32 - 3
"""The token of the PING behind a repeated report of a gap."""
MAX_GAP_REPORTS = 5  # that the peer has read, and ignored; a forwarder may drop a retransmission or two
MAX_STALLS = 5  # a direct connection loses nothing while it lasts
STALE_S = 3.0  # the envelopes of an earlier session arrive together, around the handshake of the current one


def check_dropped(state: NodeState, peer: Peer, envelope: f.Envelope, delivered: int, now_s: float) -> None:
    """Raise RemoteProtocolError if the data frames that a live link has dropped prove the peer faulty.

    ``delivered`` is the number of the envelope's frames that it has not dropped.
    """
    link = peer.link
    dropped = envelope.frames[: len(envelope.frames) - delivered]
    if (envelope.session, envelope.ack_session) != (link.peer_session, link.session):
        was_never_ours = not 0 < envelope.ack_session <= link.session
        is_awaited = any(_is_awaited(state, peer, frame) for frame in dropped)
        if was_never_ours or link.is_first or is_awaited or _keeps_misfitting(peer, envelope, now_s):
            raise RemoteProtocolError(
                WireCode.BAD_FIELD,
                f"data with session {envelope.session} and ack session {envelope.ack_session}, where the greetings"
                f" agreed on {link.peer_session} and {link.session}",
            )
    elif envelope.first <= link.delivered:  # duplicates, rather than frames after a gap
        for number, frame in enumerate(dropped, envelope.first):
            is_new_call = isinstance(frame, f.Request | f.Agent) and frame.call_id > peer.highest_call_id
            event_number, event_id = peer.conduct.last_event
            is_new_event = isinstance(frame, f.Event) and number == event_number and frame.message_id != event_id
            if is_new_call or is_new_event or _is_awaited(state, peer, frame):
                raise RemoteProtocolError(
                    WireCode.BAD_FIELD, f"a new {type(frame).__name__} with sequence number {number}, which was used"
                )


def _keeps_misfitting(peer: Peer, envelope: f.Envelope, now_s: float) -> bool:
    """Return whether the peer's data has named only one of the link's two sessions for STALE_S.

    A reset renews both sessions, so a correct peer does that only while two resets cross.
    """
    conduct, link = peer.conduct, peer.link
    if envelope.session != link.peer_session and envelope.ack_session != link.session:
        return False
    if conduct.misfit_since_s is None:
        conduct.misfit_since_s = now_s
    return now_s - conduct.misfit_since_s >= STALE_S


def _is_awaited(state: NodeState, peer: Peer, frame: f.Frame) -> bool:
    """Return whether the frame responds to a call of this session whose response has not arrived before."""
    if not isinstance(frame, f.Reply | f.Error) or frame.call_id in peer.reassembler.held:
        return False
    return state.pending.is_unanswered(frame.call_id, peer.node_id)


def check_response(state: NodeState, peer: Peer, frame: f.Reply | f.Error) -> None:
    """Raise RemoteProtocolError for an unmatched response if the peer owes one: it was probably meant as that."""
    if state.pending.unanswered(peer.node_id):
        raise RemoteProtocolError(
            WireCode.BAD_FIELD, f"a {type(frame).__name__} with call id {frame.call_id}, which no unanswered call has"
        )


def check_ignored_welcome(peer: Peer, session: int, frame: f.Welcome, now_s: float) -> None:
    """Record a WELCOME that a down link has ignored; raise RemoteProtocolError unless it may just be late."""
    link, hello_timer = peer.link, peer.hello_timer
    if hello_timer.ignored is None or hello_timer.ignored[0] != link.session:
        hello_timer.ignored = link.session, now_s
    was_never_ours = not 0 < frame.known_session <= link.session
    if not session or was_never_ours or now_s - hello_timer.ignored[1] >= STALE_S:
        raise RemoteProtocolError(
            WireCode.BAD_FIELD,
            f"a WELCOME with session {session} and known session {frame.known_session}, in response to a HELLO with"
            f" session {link.session}",
        )


def check_loss(peer: Peer, ack: int) -> None:
    """Count a PONG that proves a loss after ``ack``; raise RemoteProtocolError if retransmissions don't help."""
    conduct = peer.conduct
    is_repeated = ack == conduct.stalled_at and peer.has_direct_path
    conduct.stalled_at, conduct.stalls = ack, conduct.stalls + 1 if is_repeated else 1
    if conduct.stalls >= MAX_STALLS:
        raise RemoteProtocolError(
            WireCode.BAD_FIELD, f"the field `ack` is still {ack} after {MAX_STALLS} transmissions of later frames"
        )


def repeat_gap_report(state: NodeState, peer: Peer, now_s: float) -> None:
    """Report a gap again if it stays open, with a PING that shows when the peer has read the report."""
    gap = peer.link.gap
    if gap is not None and gap.again_s is not None and gap.again_s <= now_s and peer.path is not None:
        gap.again_s = None
        state.control(peer, f.Ack(gap=True))
        state.control(peer, f.Ping(GAP_TOKEN, 0))


def check_gap(peer: Peer, now_s: float) -> None:
    """Count a repeated gap report that the peer has read; raise RemoteProtocolError if it has ignored too many."""
    gap = peer.link.gap
    if gap is None or gap.again_s is not None:
        return
    gap.reports += 1
    gap.again_s = now_s + GAP_AGAIN_S
    if gap.reports >= MAX_GAP_REPORTS:
        raise RemoteProtocolError(
            WireCode.BAD_FIELD,
            f"sequence number {gap.next_number} follows {peer.link.delivered}, and the frames between never come",
        )
