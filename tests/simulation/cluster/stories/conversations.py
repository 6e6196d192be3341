"""A conversation with ``Parrot``, whose every response shows all turns that it remembers, in their order."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from tests.simulation.cluster.agents import ANN, BrokenError
from tests.simulation.cluster.oracle import Waiver
from tests.simulation.cluster.stories.user import MANAGER, OUTSIDERS, PAUSE_S, RETRY
from zmqagents import AlreadyDecidedError, NotApproverError, RemoteCallError
from zmqagents.conversations import Conversation


async def turns(user):
    """Each move is a turn. Plain submissions queue up without waiting for their responses."""
    chat = Chat(user)
    for number, move in enumerate(user.story.moves):
        await getattr(chat, move)(f"{user.story.id}.{number}")
        await user.pause()
    await chat.submit(f"{user.story.id}.last")
    await chat.check_responses()
    history = await user.persevere(chat.conversation.history)
    if user.may_read_stale and not any(one.text == f"{user.story.id}.last" for one in history):
        user.oracle.check(False, "history lacks the last turn", user.story.id, unless=Waiver.STALE_READ)
        await asyncio.sleep(PAUSE_S)
        history = await user.persevere(chat.conversation.history)
    user.observations["history"] = [(one.role, one.text, one.stopped, one.cancelled) for one in history]


class Chat:
    """Each public method that takes a text is a move."""

    def __init__(self, user):
        self._user = user
        self.conversation = self._conversation_in(user.runtime)
        self._words = []
        """What the agent must remember."""
        self._unchecked = []
        """Turns, each with the words of its response."""
        self._failing = []
        self._exchanges = []
        """The latest ones, each with the id of its last turn, and the words before it."""

    def _conversation_in(self, runtime):
        return Conversation(runtime, "parrot", self._user.story.id)

    def _data(self, move):
        story = self._user.story
        return {"move": move, "work_s": story.work_s, "flaky": story.flaky and move != "send"}

    def _remember(self, turn_id, *words):
        self._exchanges.append((turn_id, self._words))
        self._words = [*self._words, *words]

    async def _submit(self, text, move, **options):
        def submit(runtime):
            data = self._data(move)
            return self._conversation_in(runtime).submit(
                text, data=data, turn_id=text, retry=RETRY, user=ANN, **options
            )

        await self._user.through_next_client(submit)
        self._user.note(f"has submitted {text}")
        return self.conversation.turn(text)

    def _check(self, response, expected):
        said = response.text.split()
        rule = "turns out of order" if set(said) <= set(self._words) | set(expected) else "turn is not rolled back"
        self._user.oracle.check(said == expected, rule, f"{said} instead of {expected}")

    async def check_responses(self):
        while self._unchecked:
            turn, expected = self._unchecked.pop(0)
            self._check(await self._user.persevere(turn.result), expected)

    async def submit(self, text, **options):
        turn = await self._submit(text, "submit", **options)
        self._remember(text, text)
        self._unchecked.append((turn, self._words))

    async def send(self, text):
        await self.check_responses()  # a call may overtake queued jobs
        while self._failing:
            with suppress(BrokenError, RemoteCallError):
                await self._user.persevere(self._failing.pop().result)
        self._remember(text, text)
        send = self.conversation.send
        self._check(await self._user.persevere(send, text, data=self._data("send"), turn_id=text), self._words)

    async def replace(self, text):
        if not self._exchanges:
            await self.submit(text)
            return
        await self.check_responses()
        replaced_id, self._words = self._exchanges.pop()
        options = {}
        if self._exchanges and int(text[-1]) % 2 == 0:  # it edits the message before
            options = {"through": replaced_id}
            last_id, self._words = self._exchanges.pop()
            replaced_id = last_id.removesuffix("!")
        await self.submit(text, replaces=replaced_id, force=True, **options)

    async def ask(self, text, move="ask", decider=ANN, *, approves=True, outsiders=()):
        user = self._user
        turn = await self._submit(text, move)
        await self.check_responses()
        [request] = (await user.persevere(turn.result)).requests
        answer_id = f"{text}!"
        answer = self.conversation.answer
        for outsider in outsiders:
            user.oracle.refusals[turn_id := f"{text}-{outsider.id}"] = NotApproverError
            with suppress(NotApproverError):  # if the query before it gets no response, the turn itself is refused
                refused = await user.persevere(answer, {request.id: True}, turn_id=turn_id, user=outsider)
                await user.persevere(refused.result)
                user.oracle.check(False, "outsider decides", f"{text}: {outsider.id}")
        user.oracle.at_end(lambda: self._check_refund(text, approves))
        try:
            turn = await user.persevere(answer, {request.id: approves}, turn_id=answer_id, retry=RETRY, user=decider)
        except AlreadyDecidedError as error:
            user.oracle.check(False, "repeated answer is refused", f"{answer_id}: {error}")
        self._remember(answer_id, text)
        self._unchecked.append((turn, self._words))

    async def approve(self, text):
        await self.ask(text, "approve", MANAGER)

    async def decline(self, text):
        await self.ask(text, "approve", MANAGER, approves=False, outsiders=OUTSIDERS)

    def _check_refund(self, text, is_approved):
        oracle = self._user.oracle
        oracle.check(bool(oracle.runs[f"{text} refund"]) == is_approved, "refund differs from decision", text)

    async def stop(self, text, *, keep=True):
        """The turn never ends by itself. With ``cancel_s``, Stop may come before its tool has finished."""
        user = self._user
        turn = await self._submit(text, "stop" if keep else "cancel")
        await self.check_responses()
        returned = user.world.returned[text]
        if user.story.cancel_s is None:
            await user.until(lambda: "pay" in returned)
        else:
            await asyncio.sleep(user.story.cancel_s)
        had_paid = "pay" in returned
        user.note(f"stops {text}")
        user.oracle.check(await user.persevere(turn.cancel, keep=keep), "running turn is not stopped", text)
        if not keep:
            self._exchanges = []
        elif had_paid:
            self._remember(text, text, "paid")
        else:
            await self._see_what_was_kept(text)

    async def fail(self, text, move="fail"):
        """The turn pays, and then fails for good. The next message is queued behind it."""
        self._failing.append(await self._submit(text, move))
        self._remember(text, text, "paid")
        self._exchanges = []

    async def overflow(self, text):
        await self.fail(text, "overflow")

    async def cancel(self, text):
        await self.stop(text, keep=False)

    async def _see_what_was_kept(self, text):
        """A tool whose result the handler has seen by the time of the cancellation must be kept."""
        user, probe = self._user, f"{text}?"
        response = await user.persevere((await self._submit(probe, "submit")).result)
        is_paid = user.races[text] = "pay" in user.world.returned[text]
        self._remember(text, text, *["paid"] * is_paid)
        self._remember(probe, probe)
        self._check(response, self._words)
