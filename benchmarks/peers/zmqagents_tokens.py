"""zmqagents: turns that stream tokens from a worker through a web server. Option ``framework``: Pydantic AI or none."""

from __future__ import annotations

from starlette.types import ASGIApp

from benchmarks.serving import Command
from zmqagents import conversations
from zmqagents.conversations import TextDelta, TurnContext, TurnResponse, TurnResult
from zmqagents.http import create_app

from .base import Adapter, Address, Server
from .databases import Database
from .token_streams import NAME, Model, TokenReader, WebServer
from .zmqagents_runtime import MEET_TIMEOUT_S, freeze_as_worker, make_runtime

MODEL = Model()


class ModelAdapter(conversations.Adapter[object]):
    """Calls the model in a step."""

    @classmethod
    def accepts(cls, agent: object) -> bool:  # noqa: ARG003
        """See Adapter."""
        return True

    async def run(self, turn: TurnContext) -> TurnResult:
        """See Adapter."""

        async def write() -> str:
            tokens = []
            async for token in MODEL.tokens():
                tokens.append(token)
                await turn.emit(TextDelta(token))
            return "".join(tokens)

        text = await turn.step("model", write)
        return TurnResult([*(turn.state or ()), turn.input.text, text], TurnResponse(text))


class TokenHost(Server):
    """The worker."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | MODEL.commands()

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime({"settings": {"state": address["store"], "drain_timeout_s": 1}}, address)
        if self.options.get("framework"):
            await conversations.host(self._runtime, MODEL.pydantic_agent(), name=NAME)
        else:
            await conversations.host(self._runtime, object(), name=NAME, adapter=ModelAdapter)
        freeze_as_worker()
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._runtime.close()


class TokenGateway(WebServer):
    """The web server, which has no store."""

    async def create_app(self, address: Address) -> ASGIApp:
        """See WebServer."""
        runtime = await self._stack.enter_async_context(make_runtime({}, address))
        await runtime.wait_for_agents(NAME, 1, MEET_TIMEOUT_S)
        return create_app(runtime, conversations=[NAME], no_login=True)


ADAPTER = Adapter(TokenReader, TokenHost, Database, TokenGateway)
