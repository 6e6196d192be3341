"""The OpenAPI document of the JSON routes and the AI SDK's. A2A and AG-UI have specifications of their own."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Mapping
from typing import Any, get_args
from urllib.parse import quote

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmqagents._version import __version__
from zmqagents.conversations import TurnResponse
from zmqagents.conversations.client.labels import MAX_TITLE_CHARS, TITLE_PATTERN
from zmqagents.http.access import ID_PATTERN, MAX_ID_CHARS
from zmqagents.http.agents import CURSOR_PATTERN, DEFAULT_PAGE, MAX_PAGE, TYPE_HEADER
from zmqagents.http.ai_sdk.requests import ChatRequest
from zmqagents.http.approvals import DEFAULT_APPROVALS, MAX_APPROVALS, ApprovalPage, DecisionBody
from zmqagents.http.bodies import json_response
from zmqagents.http.catalog import MessageCatalog, ServedMessage
from zmqagents.http.conversations import MAX_LAST, PART_EVENTS, ConversationDocument, LabelsBody, TurnBody
from zmqagents.http.jobs import EVENT_ID_PATTERN, JobDocument
from zmqagents.http.problems import MEDIA_TYPE, STATUSES
from zmqagents.http.routing import app_path, route
from zmqagents.http.settings import AppSettings
from zmqagents.http.users import LIST_CURSOR_PATTERN, ConversationPage
from zmqagents.runtime.api import approvals
from zmqagents.runtime.api.client import Schema
from zmqagents.runtime.api.jobs import JobState

_COMPONENTS = "#/components/schemas/"
_TEXT = {"type": "string"}
_ID = {**_TEXT, "minLength": 1, "maxLength": MAX_ID_CHARS, "pattern": ID_PATTERN}
_RETRY = """Continue a failed turn, without repeating its finished tools.

A turn in any other state doesn't change. One with answers, or one that a later turn follows, gets a 409."""
_CHANGES = """Follow a conversation's changes.

The event `changed` comes at once, and within about a second of each stored change. The conversation needn't exist."""
_PROBLEM = {
    "description": "An RFC 9457 problem document.",
    "type": "object",
    "required": ["title", "status", "code", "detail"],
    "properties": {
        "title": _TEXT,
        "status": {"type": "integer"},
        "code": {**_TEXT, "description": f"Such as {', '.join(STATUSES)}."},
        "detail": _TEXT,
        "field": {**_TEXT, "description": "The invalid field or parameter."},
        "exception": {**_TEXT, "description": "The class of the exception."},
        "error_id": {**_TEXT, "description": "Finds the reason in the server's log."},
        "executed": {"type": "boolean", "description": "Whether the handler ran; absent if that is unknown."},
        "instance": {**_TEXT, "description": "The path of the job."},
    },
}


def openapi_route(settings: AppSettings, catalog: MessageCatalog) -> Route:
    """Return the route /openapi.json. It describes the current hosts, so a type that has had none yet has no calls."""

    async def serve(request: Request) -> Response:
        document = OpenApiDocument()
        described = await asyncio.gather(*map(catalog.messages_of, settings.agents), return_exceptions=True)
        for agent_type, messages in zip(settings.agents, described, strict=True):
            document.add_agent(agent_type, messages if isinstance(messages, dict) else {})
        for name in settings.conversations:
            document.add_conversation(name)
            document.add_ai_sdk(name)
        if settings.allow_delete_me:
            document.add_user_deletion()
        document.add_approvals()
        return json_response(document.build(app_path(request), is_protected=settings.authenticate is not None))

    return route("/openapi.json", GET=serve)


class OpenApiDocument:
    """Collects paths and schemas."""

    def __init__(self) -> None:
        own = [
            ApprovalPage,
            ChatRequest,
            DecisionBody,
            JobDocument,
            LabelsBody,
            TurnBody,
            ConversationDocument,
            ConversationPage,
            TurnResponse,
            *PART_EVENTS,
        ]
        _, self._schemas = msgspec.json.schema_components(own, ref_template=_COMPONENTS + "{name}")
        self._schemas["Problem"] = _PROBLEM
        self._schemas["JobDocument"]["properties"]["error"] = _ref("Problem")
        self._schemas["Attachment"]["oneOf"] = [_object(content=_TEXT), _object(url={**_TEXT, "pattern": "^https?://"})]
        self._schemas["LabelsBody"]["properties"]["title"] |= {"maxLength": MAX_TITLE_CHARS, "pattern": TITLE_PATTERN}
        fields = self._schemas["TurnBody"].pop("properties")
        answers = {"answers": fields.pop("answers")}
        closed = {"type": "object", "minProperties": 1, "additionalProperties": False}
        message = {
            **closed,
            "properties": fields | {"replaces": _ID, "through": {**_ID, "pattern": ID_PATTERN.replace("/", "")}},
            "anyOf": [{"required": [name]} for name in ("text", "files", "data")],
            "dependentRequired": {"force": ["replaces"], "through": ["replaces"]},
        }
        forms = [message, {**closed, "properties": answers}]
        self._schemas["TurnBody"] = {"description": TurnBody.__doc__, "anyOf": forms}
        self._paths: dict[str, dict[str, Any]] = {}

    def build(self, root: str, *, is_protected: bool) -> dict[str, Any]:
        """Return the document of an app that is mounted at ``root``."""
        problem = {"description": "An error.", "content": {MEDIA_TYPE: {"schema": _ref("Problem")}}}
        components: dict[str, Any] = {"schemas": self._schemas, "responses": {"Problem": problem}}
        document = {"openapi": "3.1.0", "info": {"title": "Agents", "version": __version__}}
        if is_protected:
            components["securitySchemes"] = {"bearer": {"type": "http", "scheme": "bearer"}}
        security: list[Any] = [{"bearer": []}] if is_protected else []
        servers = [{"url": root or "/"}]
        return {**document, "servers": servers, "security": security, "paths": self._paths, "components": components}

    def add_agent(self, agent_type: str, messages: Mapping[str, ServedMessage]) -> None:
        """Describe the calls and jobs of one type."""
        base = f"/agents/{quote(agent_type)}/{{key}}"
        all_responses = []
        all_parts = []
        for name, served in sorted(messages.items()):
            schemas = served.schemas
            prefix = f"{agent_type}.{name}"
            responses = [self._add(f"{prefix}.response.{k}", v) for k, v in (schemas.responses or {}).items()] or [{}]
            parts = [
                _object(type={"const": kind}, value=self._add(f"{prefix}.part.{kind}", schema))
                for kind, schema in (schemas.parts or {}).items()
            ]
            all_responses += responses
            all_parts += parts or [_object(type=_TEXT, value={})]
            ok = _json("The handler's response.", _any_of(responses)) | {"headers": {TYPE_HEADER: {"schema": _TEXT}}}
            self._operation(
                f"POST {base}/calls/{quote(name)}",
                prefix,
                schemas.message.get("description", f"Send a {name}."),
                {"200": ok, "202": _accepted(_job(_any_of(responses)), f"{agent_type}.jobs", "key", "job")},
                parameters=[
                    _parameter("header", "Idempotency-Key", _ID, "Runs the call once, as a job with this id."),
                    _parameter("header", "Prefer", _TEXT, "With `respond-async`, the call is submitted as a job."),
                ],
                body=self._add(prefix, schemas.message),
            )
        job = _job(_any_of(all_responses))
        name = f"{agent_type}.jobs"
        page = _object(jobs={"type": "array", "items": _ref("JobDocument")}, next={"type": ["string", "null"]})
        states = {"type": "array", "items": {"enum": get_args(JobState)}}
        filters = [
            _parameter("query", "state", states, "Only these states."),
            *_paging(DEFAULT_PAGE, MAX_PAGE, CURSOR_PATTERN),
        ]
        listed = {"200": _json("The jobs, without their outcomes.", page)}
        self._operation(f"GET {base}/jobs", f"{name}.list", "List jobs, newest first.", listed, parameters=filters)
        self._add_job(f"{base}/jobs/{{job}}", name, "job", job, {"part": _any_of(all_parts)})
        self._operation(
            f"POST {base}/jobs/{{job}}/signals/{{signal}}",
            f"{name}.signal",
            "Send a signal with any JSON value.",
            {"204": {"description": "The signal is stored."}},
            parameters=[_parameter("header", "Idempotency-Key", _ID, "Makes a repeat harmless.")],
            body={},
        )

    def add_conversation(self, name: str) -> None:
        """Describe the conversations with one hosted agent."""
        base = f"/conversations/{quote(name)}/{{id}}"
        listed = {"200": _json("Those with a finished turn.", _ref("ConversationPage"))}
        paging = _paging(DEFAULT_PAGE, MAX_PAGE, LIST_CURSOR_PATTERN)
        line = f"GET /conversations/{quote(name)}"
        self._operation(line, f"{name}.conversation.list", "List your conversations.", listed, parameters=paging)
        turn = _job(_ref("TurnResponse"))
        read = {"200": _json("The conversation; empty if it is new.", _ref("ConversationDocument"))}
        window = _window("turns")
        self._operation(f"GET {base}", f"{name}.conversation.get", "Read a conversation.", read, parameters=window)
        updated = {"204": {"description": "They are stored."}}
        summary = "Set a conversation's title or metadata."
        self._operation(f"PATCH {base}", f"{name}.conversation.update", summary, updated, body=_ref("LabelsBody"))
        changed = {"200": _events({"changed": _object()})}
        self._operation(f"GET {base}/events", f"{name}.conversation.events", _CHANGES, changed)
        deleted = {"204": {"description": "It no longer exists."}}
        self._operation(f"DELETE {base}", f"{name}.conversation.delete", "Delete a conversation.", deleted)
        path = f"{base}/turns/{{turn}}"
        accepted = {"202": _accepted(turn, f"{name}.turns", "id", "turn")}
        self._operation(f"PUT {path}", f"{name}.turns.submit", "Submit a turn, once.", accepted, body=_ref("TurnBody"))
        self._operation(f"POST {path}/retry", f"{name}.turns.retry", _RETRY, accepted)
        self._add_job(path, f"{name}.turns", "turn", turn, {kind: _ref(c.__name__) for c, kind in PART_EVENTS.items()})
        keep = _parameter("query", "keep", {"type": "boolean"}, "The model remembers the message and finished calls.")
        self._paths[path]["delete"]["parameters"].append(keep)

    def add_ai_sdk(self, name: str) -> None:
        """Describe one hosted agent's routes for the AI SDK's ``useChat``."""
        base, prefix = f"/ai-sdk/{quote(name)}", f"{name}.ai-sdk"
        events = {"text/event-stream": {"schema": _object(data=_TEXT)}}
        stream = {"200": {"description": "The AI SDK's UI message stream.", "content": events}}
        self._operation(
            f"POST {base}", f"{prefix}.send", "Send a message or answers.", stream, body=_ref("ChatRequest")
        )
        self._operation(
            f"GET {base}/{{id}}",
            f"{prefix}.history",
            "Read a chat, with the user's message of a running or failed turn.",
            {"200": _json("The messages, oldest first.", {"type": "array", "items": _ref("UIMessage")})},
            parameters=_window("user messages"),
        )
        replayed = stream | {"204": {"description": "There is no answer."}}
        self._operation(f"GET {base}/{{id}}/stream", f"{prefix}.resume", "Replay the last answer.", replayed)
        stopped = {"204": {"description": "They are stopped, and kept if the framework can keep a turn."}}
        self._operation(f"DELETE {base}/{{id}}/stream", f"{prefix}.stop", "Stop the unfinished turns.", stopped)
        self._operation(
            f"GET {base}/{{id}}/files/{{turn}}/{{number}}",
            f"{prefix}.file",
            "Read a file that the history links to.",
            {"200": {"description": "The file's content.", "content": {"*/*": {}}}},
        )

    def add_user_deletion(self) -> None:
        """Describe ``DELETE /me``."""
        deleted = {"204": {"description": "Nothing of it is left."}}
        self._operation("DELETE /me", "me.delete", "Delete all that is stored for you.", deleted)

    def add_approvals(self) -> None:
        """Describe the routes under /approvals."""
        self._operation(
            "GET /approvals",
            "approvals.list",
            "List the requests that the user may decide, oldest first.",
            {"200": _json("The requests.", _ref("ApprovalPage"))},
            parameters=_paging(DEFAULT_APPROVALS, MAX_APPROVALS, approvals.ID_PATTERN),
        )
        found = {"200": _json("The request.", _ref("ApprovalDocument"))}
        self._operation("GET /approvals/{approval}", "approvals.get", "Read a request that the user may decide.", found)
        self._operation(
            "POST /approvals/{approval}",
            "approvals.decide",
            "Decide a request. The first decision stands.",
            {"202": {"description": "The decision is stored."}},
            body=_ref("DecisionBody"),
        )

    def _add_job(self, path: str, name: str, noun: str, job: Schema, parts: Mapping[str, Schema]) -> None:
        found = {"200": _json(f"The {noun}.", job)}
        self._operation(f"GET {path}", f"{name}.get", f"Read a {noun}.", found)
        self._operation(f"DELETE {path}", f"{name}.cancel", f"Cancel a {noun}.", found)
        own = {"restart": _object(), "gap": _object(missed={"type": "integer"}), "status": job, "done": job}
        self._operation(
            f"GET {path}/events",
            f"{name}.events",
            f"Follow a {noun} until the event `done`.",
            {"200": _events({**parts, **own}), "204": {"description": "The client has the last event."}},
            parameters=[
                _parameter("header", "Last-Event-ID", {**_TEXT, "pattern": EVENT_ID_PATTERN}, "Resumes after it.")
            ],
        )

    def _operation(
        self,
        line: str,
        name: str,
        description: str,
        responses: dict[str, Any],
        *,
        parameters: Iterable[dict[str, Any]] = (),
        body: Schema | None = None,
    ) -> None:
        method, path = line.split()
        in_path = [{"in": "path", "name": key, "required": True, "schema": _ID} for key in re.findall("{(.*?)}", path)]
        operation = {
            "operationId": name,
            "summary": description.partition("\n")[0],
            "description": description,
            "parameters": [*in_path, *parameters],
            "responses": responses | {status: {"$ref": "#/components/responses/Problem"} for status in ("4XX", "5XX")},
        }
        if body is not None:
            operation["requestBody"] = {"required": True, "content": {"application/json": {"schema": body}}}
        self._paths.setdefault(path, {})[method.lower()] = operation

    def _add(self, name: str, schema: Schema) -> Schema:
        """Add a schema and its definitions as components, and return a reference to it.

        Tools resolve no ``$defs``, and those of two messages may share a name.
        """
        name = _component_name(name)
        schema = _relocated(schema, name)
        self._schemas |= {
            f"{name}.{_component_name(key)}": definition for key, definition in schema.pop("$defs", {}).items()
        }
        self._schemas[name] = schema
        return _ref(name)


def _component_name(name: str) -> str:
    return re.sub(r"[^A-Za-z0-9._-]", lambda found: f"-{ord(found[0]):x}", name)


def _relocated(value: Any, prefix: str) -> Any:
    """Redirect a schema's ``$defs`` references to components, also in a discriminator's mapping."""
    if isinstance(value, dict):
        return {key: _relocated(item, prefix) for key, item in value.items()}
    if isinstance(value, list):
        return [_relocated(item, prefix) for item in value]
    if isinstance(value, str) and value.startswith("#/$defs/"):
        return f"{_COMPONENTS}{prefix}.{_component_name(value.removeprefix('#/$defs/'))}"
    return value


def _ref(name: str) -> Schema:
    return {"$ref": _COMPONENTS + name}


def _object(**properties: Schema) -> Schema:
    return {"type": "object", "properties": properties, "required": list(properties)}


def _any_of(schemas: list[Schema]) -> Schema:
    unique = [schema for index, schema in enumerate(schemas) if schema not in schemas[:index]]
    if not unique or {} in unique:
        return {}
    return unique[0] if len(unique) == 1 else {"anyOf": unique}


def _job(response: Schema) -> Schema:
    return {"allOf": [_ref("JobDocument"), {"type": "object", "properties": {"response": response}}]}


def _json(description: str, schema: Schema) -> dict[str, Any]:
    return {"description": description, "content": {"application/json": {"schema": schema}}}


def _events(data_by_name: Mapping[str, Schema]) -> dict[str, Any]:
    """Describe a response of server-sent events."""
    events = [
        _object(event={"const": name}, data={**_TEXT, "contentMediaType": "application/json", "contentSchema": data})
        for name, data in data_by_name.items()
    ]
    content = {"text/event-stream": {"schema": _any_of(events)}}
    return {"description": "The schema is that of one event.", "content": content}


def _accepted(job: Schema, operations: str, owner: str, noun: str) -> dict[str, Any]:
    """Describe a 202 response.

    It links to the operations on the job, whose path parameters are ``owner`` and ``noun``.
    """
    parameters = {owner: f"$request.path.{owner}", noun: "$response.body#/id"}
    links = {
        action: {"operationId": f"{operations}.{action}", "parameters": parameters}
        for action in ("get", "cancel", "events")
    }
    return _json("It is stored.", job) | {"headers": {"Location": {"required": True, "schema": _TEXT}}, "links": links}


def _paging(default_limit: int, max_limit: int, cursor_pattern: str) -> list[dict[str, Any]]:
    """Describe the parameters that ``read_paging`` reads."""
    limit = {"type": "integer", "minimum": 1, "maximum": max_limit}
    return [
        _parameter("query", "after", {**_TEXT, "pattern": cursor_pattern}, "`next` of the previous page."),
        _parameter("query", "limit", limit, f"{default_limit} by default."),
    ]


def _window(items: str) -> list[dict[str, Any]]:
    """Describe the parameters that select a part of a history."""
    count = {"type": "integer", "minimum": 0, "maximum": MAX_LAST}
    return [
        _parameter("query", "last", count, f"How many of the newest {items}; by default all."),
        _parameter("query", "before", _TEXT, f"Only {items} before this one, which the history must have."),
    ]


def _parameter(where: str, name: str, schema: Schema, description: str) -> dict[str, Any]:
    return {"in": where, "name": name, "description": description, "schema": schema}
