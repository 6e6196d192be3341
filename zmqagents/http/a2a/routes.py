"""The routes under ``/a2a/{name}``: the agent card, JSON-RPC and HTTP+JSON."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable

from a2a.server.context import ServerCallContext
from a2a.server.request_handlers.response_helpers import build_error_response
from a2a.server.routes import ServerCallContextBuilder, create_jsonrpc_routes, create_rest_routes
from a2a.utils.constants import A2A_JSON_MEDIA_TYPE
from a2a.utils.error_handlers import build_rest_error_payload
from sse_starlette import EventSourceResponse
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from zmqagents._version import __version__
from zmqagents.conversations.adapter import ANY_MEDIA_TYPE
from zmqagents.conversations.turn import digest_of
from zmqagents.http.a2a.content import unpacked, unpacked_events, without_content
from zmqagents.http.a2a.handler import PROBLEM, REQUEST, ConversationHandler, a2a_error
from zmqagents.http.a2a.profiles import MAX_AGE_S, Profiles
from zmqagents.http.bodies import json_response
from zmqagents.http.event_stream import EventStream
from zmqagents.http.guard import CARD_PATH
from zmqagents.http.problems import ProblemError
from zmqagents.http.routing import app_path, own_path, route
from zmqagents.http.turns import ConversationService

Endpoint = Callable[[Request], Awaitable[Response]]

BASE = "/a2a/{name}"

_PATH = re.compile(r"/a2a/[^/]+(/.+)?/?")
_PLAIN_MODES = ("text/plain", "application/json")
"""Text parts and data parts, which every agent takes."""


class _ContextBuilder(ServerCallContextBuilder):
    def build(self, request: Request) -> ServerCallContext:
        return ServerCallContext(state={REQUEST: request, "headers": dict(request.headers)})


class A2ARoutes:
    """Serves the listed conversations by A2A."""

    def __init__(self, service: ConversationService) -> None:
        self._service = service
        self._profiles = Profiles(service.runtime)

    def routes(self) -> list[BaseRoute]:
        """Return the routes under /a2a. With a single name, its card is at the root too, where clients look for it."""
        handler = ConversationHandler(self._service, self._profiles)
        contexts = _ContextBuilder()
        transports = [
            *create_jsonrpc_routes(handler, BASE, contexts),
            *create_jsonrpc_routes(handler, BASE + "/", contexts),  # `app.routes` has always listed it
            *create_rest_routes(handler, contexts, path_prefix=BASE),
        ]
        card_paths = [BASE + CARD_PATH, *([CARD_PATH] if len(self._service.settings.conversations) == 1 else ())]
        return [
            *(route(path, GET=self._card) for path in card_paths),
            *(
                Route(transport.path, self._adapted(transport.endpoint), methods=transport.methods)
                for transport in transports
                if isinstance(transport, Route)
            ),
        ]

    def _adapted(self, endpoint: Endpoint) -> Endpoint:
        async def serve(request: Request) -> Response:
            self._service.name_of(request)
            request = await without_content(request, is_json_rpc=_is_json_rpc(request))
            response = await endpoint(request)
            if isinstance(response, EventSourceResponse):
                events = unpacked_events(response.body_iterator, response.sep)
                return EventStream(events, line_end=response.sep.encode())
            if (problem := request.scope.get(PROBLEM)) is not None:
                return refusal(request, problem, (await request.json()).get("id") if _is_json_rpc(request) else None)
            response.body = unpacked(bytes(response.body).decode()).encode()
            response.headers["content-length"] = str(len(response.body))
            if A2A_JSON_MEDIA_TYPE not in request.headers.get("accept", ""):  # release 1.0.0 lacks that media type
                response.headers["content-type"] = "application/json"
            return response

        return serve

    async def _card(self, request: Request) -> Response:
        settings = self._service.settings
        name = self._service.name_of(request) if "name" in request.path_params else next(iter(settings.conversations))
        description, media_types = await self._profiles.of(name)
        url = f"{request.url.scheme}://{request.url.netloc}{app_path(request, 'a2a', name)}"
        card = {
            "name": name,
            "description": description,
            "version": __version__,
            "supportedInterfaces": [
                {"url": url, "protocolBinding": binding, "protocolVersion": "1.0"}
                for binding in ("JSONRPC", "HTTP+JSON")
            ],
            "capabilities": {"streaming": True, "pushNotifications": False},
            "defaultInputModes": list(dict.fromkeys([*_PLAIN_MODES, *media_types])),
            "defaultOutputModes": [*_PLAIN_MODES, *ANY_MEDIA_TYPE],
            "skills": [{"id": name, "name": name, "description": description, "tags": ["conversation"]}],
        }
        if settings.authenticate is not None:
            card["securitySchemes"] = {"bearer": {"httpAuthSecurityScheme": {"scheme": "Bearer"}}}
            card["securityRequirements"] = [{"schemes": {"bearer": {}}}]
        headers = {"etag": f'"{digest_of(card)}"', "cache-control": f"max-age={MAX_AGE_S}"}
        if request.headers.get("if-none-match") == headers["etag"]:
            return Response(status_code=304, headers=headers)
        return json_response(card, headers=headers)


def _is_json_rpc(request: Request) -> bool:
    found = _PATH.fullmatch(own_path(request))
    return found is not None and found[1] is None


def refusal(request: Request, problem: ProblemError, request_id: str | int | None = None) -> Response:
    """Return a problem in the form of the request's transport, with its own HTTP status; unchanged outside of A2A."""
    path = own_path(request)
    if not _PATH.fullmatch(path) or path.endswith(CARD_PATH) or problem.code == "not-found":
        return problem.response()
    error = a2a_error(problem)
    if not _is_json_rpc(request):
        document = build_rest_error_payload(error)
        document["error"]["code"] = problem.status
    elif problem.code == "invalid-json":
        document = {"jsonrpc": "2.0", "id": None, "error": {"code": -32700, "message": problem.detail}}
    else:
        document = build_error_response(request_id, error)
    return json_response(document, problem.status, problem.headers())
