"""The OpenAPI document, read by us and by Schemathesis."""

import asyncio
import re
import subprocess
import sys

import pytest

from tests.integration.http.servers import take_turn
from tests.support.clusters import within
from tests.support.timeouts import DEADLINE_S
from zmqagents.http import TokenFile

TOKEN = "0123456789abcdef"
EXISTING_IDS = """
[[operations]]
include-method = "GET"
parameters = { key = "k", job = "j", id = "c", turn = "m1" }
"""
UNDOCUMENTED = ("/a2a/", "/.well-known/", "/ag-ui/", "/healthz", "/readyz", "/openapi.json")
"""Protocols with specifications of their own, probes, and the document itself."""
CHECKS = (
    "not_a_server_error,status_code_conformance,content_type_conformance,response_headers_conformance,"
    "response_schema_conformance,negative_data_rejection,ignored_auth,unsupported_method"
)


async def test_document_has_the_schemas_of_messages_responses_and_parts(client, worker):
    document = (await client.get("/openapi.json")).json()
    schemas, call = document["components"]["schemas"], document["paths"]["/agents/shop/{key}/calls/Order"]["post"]

    def resolved(schema):
        return schemas[schema["$ref"].removeprefix("#/components/schemas/")]

    order = resolved(call["requestBody"]["content"]["application/json"]["schema"])
    assert (call["summary"], order["required"]) == ("Order an article.", ["article"])
    assert resolved(order["properties"]["address"]["anyOf"][0])["required"] == ["city"]
    assert resolved(call["responses"]["200"]["content"]["application/json"]["schema"])["required"] == [
        "order_number",
        "key",
    ]
    assert schemas["shop.Refund.part.Progress"]["properties"]["step"]["type"] == "integer"
    assert "shop.Refund.part.Progress" in str(document["paths"]["/agents/shop/{key}/jobs/{job}/events"])
    assert await worker.save_state() == {}, "describing a type activates no agent"


async def test_document_has_exactly_the_routes_of_the_app(serve):
    routes = []

    def note_routes(app):
        routes.extend(route for route in app.routes if not route.path.startswith(UNDOCUMENTED))
        return app

    client = await serve(agents=["shop"], allow_delete_me=True, wrap=note_routes)
    documented = set()
    for path, operations in (await client.get("/openapi.json")).json()["paths"].items():
        template = re.sub("/calls/.*", "/calls/{message}", path.replace("shop", "{type}").replace("support", "{name}"))
        documented.update((method.upper(), template) for method in operations)
    assert documented == {(method, route.path) for route in routes for method in route.methods - {"HEAD"}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("examples", "phases"), [(10, "fuzzing"), pytest.param(100, "coverage,fuzzing,stateful", marks=pytest.mark.soak)]
)
async def test_schemathesis_finds_no_deviation_from_the_document(serve, tmp_path, examples, phases):
    (tmp_path / "tokens").write_text(f"ann {TOKEN}")
    client = await serve(agents=["shop"], authenticate=TokenFile(tmp_path / "tokens"))
    client.headers["authorization"] = f"Bearer {TOKEN}"
    await client.post("/agents/shop/k/calls/Refund", json={"order": 1}, headers={"idempotency-key": "j"})
    await take_turn(client, "m1", text="tool")
    (tmp_path / "schemathesis.toml").write_text(EXISTING_IDS)
    options = {
        "--header": f"Authorization: Bearer {TOKEN}",
        "--checks": CHECKS,
        "--seed": 42,
        "--max-examples": examples,
        "--phases": phases,
        "--generation-database": "none",
        "--request-timeout": DEADLINE_S,
        "--exclude-operation-id": "shop.Refund",  # it may wait for a signal
        "--exclude-path": "/conversations/support/{id}/events",  # it never ends
    }
    arguments = [str(word) for option in options.items() for word in option]
    command = [sys.executable, "-m", "schemathesis.cli", "run", f"{client.base_url}/openapi.json", *arguments]
    process = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, stdout=subprocess.PIPE)
    try:
        output = (await within(process.communicate(), 4 * DEADLINE_S))[0].decode()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, output
    assert "Tested: 24" in output
