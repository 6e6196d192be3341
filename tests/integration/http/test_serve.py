"""``zmqagents serve``, and clients that outlive its processes and the workers'."""

import asyncio
import contextlib
import socket

import httpx
import pytest
from a2a.client import A2AClientError
from a2a.types import a2a_pb2 as pb
from typer.testing import CliRunner

from tests.integration.clusters import within
from tests.integration.commands import command, ended
from tests.integration.http.a2a_clients import TaskTracker, connect, message
from tests.integration.http.ag_ui_clients import ag_ui_client, shown, texts
from tests.integration.http.servers import all_events, stream
from tests.integration.http.shop import setup
from tests.timeouts import DEADLINE_S
from zmqagents.cli.main import app

TOKEN = "0123456789abcdef"


@contextlib.asynccontextmanager
async def server(cluster, *options):
    joining = ["--cluster", cluster.name, "--discovery", "none", "--seed", cluster.endpoints()[0]]
    async with command("serve", "--conversation", "support", "--bind", "127.0.0.1:0", *joining, *options) as process:
        url = (await within(process.stdout.readline())).decode().strip()
        assert url, await ended(process)
        headers = {"authorization": f"Bearer {TOKEN}"}
        async with httpx.AsyncClient(base_url=url, headers=headers, timeout=DEADLINE_S, trust_env=False) as client:
            yield process, client


@pytest.mark.slow
async def test_clients_finish_their_turns_through_a_killed_worker_and_a_killed_server(
    cluster, launch, store, tmp_path, gate
):
    (tmp_path / "tokens").write_text(f"# customers\nann {TOKEN}\n")
    tokens, text = ("--token-file", str(tmp_path / "tokens")), f"wait {gate}"
    second_worker = await cluster.host(state=store, drain_timeout_s=0.1)
    settings = {"cluster": cluster.name, "discovery": "none", "seeds": cluster.endpoints(), "state": store}
    worker = await launch("shop_worker", **settings)
    async with (
        server(cluster, *tokens) as (doomed, first),
        server(cluster, *tokens) as (survivor, second),
        ag_ui_client() as page,
    ):
        await worker.report("ready")
        assert (await first.get("/conversations/support/c", headers={"authorization": "Bearer ann"})).status_code == 401
        run = {"open": "ui", "token": TOKEN, "add": {"id": "m1", "content": text}}
        await page.tell("run", url=f"{first.base_url}/ag-ui/support", **run)
        await shown(page, text, "Thinking")
        events = (await connect(first)).send_message(message(text))
        task = await within(TaskTracker().read(events, until="Thinking"))

        await setup(second_worker)
        worker.kill()
        await shown(page, text)  # retracted
        await shown(page, text, "Thinking")
        await within(task.read(events, until="Thinking"))
        assert task.chunks == ["Thinking", "Thinking"]

        doomed.kill()
        with pytest.raises((A2AClientError, httpx.HTTPError)):
            await within(task.read(events))
        assert (await page.report("run"))["value"]["outcome"].startswith("threw")

        await page.tell("run", url=f"{second.base_url}/ag-ui/support", **run)
        await shown(page, text, "Thinking")
        events = (await connect(second, "HTTP+JSON")).subscribe(pb.SubscribeToTaskRequest(id=task.id))
        task.apply(await anext(events))
        gate.touch()
        await within(task.read(events))
        assert (task.states[-1], task.text) == ("COMPLETED", "Turn 1")
        result = (await page.report("run"))["value"]
        assert (result["outcome"], texts(result)) == ("success", [text, "Turn 1"])
        assert (await second.get("/conversations/support/ui/turns/m1")).json()["attempts"] == 2

        gate.unlink()
        turn = "/conversations/support/c/turns/m1"
        await second.put(turn, json={"text": text})
        async with stream(second, f"{turn}/events") as events:
            await anext(events)
            survivor.terminate()
            assert [event async for event in events] == [], "a stopping server ends its streams, without `done`"
        assert (await ended(survivor)).status == 0


async def test_command_imports_its_authentication_hook(cluster, worker, tmp_path):
    (tmp_path / "shop_auth.py").write_text("def user_of(request):\n    return request.headers.get('x-user')\n")
    async with server(cluster, "--authenticate", "shop_auth:user_of", "--app-dir", str(tmp_path)) as (_, client):
        turn, ann = "/conversations/support/c/turns/m1", {"x-user": "ann"}
        assert (await client.put(turn, json={"text": "Hello"})).status_code == 401
        await client.put(turn, json={"text": "Hello"}, headers=ann)
        assert (await all_events(client, f"{turn}/events", headers=ann))[-1].data["response"]["text"] == "Turn 1"


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--agent shop --bind 0.0.0.0:0", "needs --authenticate MODULE:FUNCTION or --token-file"),
        ("--agent shop --bind [::]:0", "needs --authenticate"),
        ("--agent shop --bind 8000", "write HOST:PORT"),
        ("--bind 127.0.0.1:0", "nothing to serve"),
        ("--agent shop --bind 127.0.0.1:0 --token-file missing", "can't be read"),
        ("--agent shop --bind 127.0.0.1:0 --token-file t --authenticate a:b", "not both"),
    ],
)
async def test_invalid_option_ends_the_command_with_advice(options, advice):
    result = await asyncio.to_thread(CliRunner().invoke, app, ["serve", *options.split()])
    assert (result.exit_code, advice in result.output) == (2, True), result.output


def test_taken_port_ends_the_command_with_advice():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        result = CliRunner().invoke(app, ["serve", "--agent", "shop", "--bind", f"127.0.0.1:{taken.getsockname()[1]}"])
    assert (result.exit_code, "Choose another --bind" in result.output) == (1, True), result.output
