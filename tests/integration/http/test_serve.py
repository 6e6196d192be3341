"""``zmqagents serve``, and clients that outlive its processes and the workers'."""

import asyncio
import contextlib
import socket

import httpx
import pytest
from a2a.client import A2AClientError
from a2a.types import a2a_pb2 as pb
from playwright.async_api import async_playwright, expect
from sse_starlette.sse import AppStatus
from starlette.responses import Response
from typer.testing import CliRunner

from tests.integration.http.a2a_clients import TaskTracker, connect, message
from tests.integration.http.ag_ui_clients import ag_ui_client, shown, texts
from tests.integration.http.servers import all_events, stream
from tests.integration.http.shop import setup
from tests.support.browsers import launch_chromium
from tests.support.clusters import eventually, within
from tests.support.commands import command, ended
from tests.support.timeouts import DEADLINE_S, NEVER_S
from zmqagents.cli.main import app
from zmqagents.http.server import serve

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
        assert (await client.get("/")).status_code == 401, "the chat page is off by default"
        turn, ann = "/conversations/support/c/turns/m1", {"x-user": "ann"}
        assert (await client.put(turn, json={"text": "Hello"})).status_code == 401
        await client.put(turn, json={"text": "Hello"}, headers=ann)
        assert (await all_events(client, f"{turn}/events", headers=ann))[-1].data["response"]["text"] == "Turn 1"


async def test_stopping_server_answers_on_a_kept_alive_connection_and_announces_its_end(monkeypatch):
    monkeypatch.setattr(AppStatus, "should_exit", False)
    monkeypatch.setattr("uvicorn.Config.configure_logging", lambda _: None)
    stop, request = asyncio.Event(), b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(serve(Response("hi"), listener, stop, access_log=False, linger_s=NEVER_S))
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        with contextlib.closing(writer):
            writer.write(request)
            assert b"close" not in await within(reader.readuntil(b"hi"))
            stop.set()
            await eventually(lambda: listener.fileno() == -1)
            writer.write(request)
            assert (await within(reader.read())).endswith(b"connection: close\r\n\r\nhi")
        await within(serving)


async def sign_in(page, token):
    await page.get_by_label("Token").fill(token)
    await page.keyboard.press("Enter")


@pytest.mark.slow
async def test_chat_page_lets_one_token_ask_and_another_approve(cluster, worker, tmp_path):
    (tmp_path / "tokens").write_text(f"ann {TOKEN} groups=managers\nbob {TOKEN[::-1]} groups=managers\n")
    options = "--chat", "--token-file", str(tmp_path / "tokens")
    expect.set_options(timeout=1_000 * DEADLINE_S)
    async with server(cluster, *options) as (_, client), async_playwright() as playwright:
        browser = await launch_chromium(playwright)
        ann, bob = await browser.new_page(), await browser.new_page()
        for page in (ann, bob):
            page.set_default_timeout(1_000 * DEADLINE_S)
            await page.goto(str(client.base_url))
        await sign_in(ann, "wrong")
        await expect(ann.get_by_text("That was not accepted.")).to_be_visible()
        await sign_in(ann, TOKEN)
        await ann.get_by_label("Message").fill("claim my secret")
        await ann.get_by_role("button", name="Send").click()
        await expect(ann.get_by_role("log")).to_contain_text("Pay 9,000 EUR?")
        await ann.reload()
        await expect(ann.get_by_role("log")).to_contain_text("Pay 9,000 EUR?")
        await expect(ann.get_by_role("button", name="Approve")).to_have_count(0)

        await sign_in(bob, TOKEN[::-1])
        await bob.get_by_role("button", name="Approve").click()
        await expect(ann.get_by_role("log")).to_contain_text("Paid to ann.")
        await expect(bob.locator("body")).not_to_contain_text("my secret")
        await browser.close()


async def test_chat_page_calls_the_api_below_the_root_path(cluster, worker):
    async with server(cluster, "--no-login", "--chat", "--root-path", "/bots") as (_, client):
        assert (await client.get("/page/site.json")).json()["api"] == "/bots"
        accepted = await client.put("/conversations/support/c/turns/m1", json={"text": "Hello"})
        assert accepted.headers["location"] == "/bots/conversations/support/c/turns/m1"
        assert (await client.get("/readyz")).status_code == 200


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--agent shop --bind 0.0.0.0:0", "needs --authenticate MODULE:FUNCTION or --token-file"),
        ("--agent shop --bind [::]:0 --no-login", "needs --authenticate"),
        ("--agent shop --bind 127.0.0.1:0", "or --no-login to allow that"),
        ("--agent shop --bind 127.0.0.1:0 --no-login --token-file t", "or --no-login, not both"),
        ("--agent shop --bind 127.0.0.1:0 --no-login --authenticate a:b", "or --no-login, not both"),
        ("--agent shop --bind 8000", "write HOST:PORT"),
        ("--bind 127.0.0.1:0", "nothing to serve"),
        ("--agent shop --bind 127.0.0.1:0 --chat", "write --conversation NAME"),
        ("--agent shop --bind 127.0.0.1:0 --token-file missing", "can't be read"),
        ("--agent shop --bind 127.0.0.1:0 --token-file t --authenticate a:b", "not both"),
    ],
)
async def test_invalid_option_ends_the_command_with_advice(options, advice):
    result = await asyncio.to_thread(CliRunner().invoke, app, ["serve", *options.split()])
    assert (result.exit_code, advice in result.output) == (2, True), result.output


def test_taken_port_ends_the_command_with_advice():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        bind = f"127.0.0.1:{taken.getsockname()[1]}"
        result = CliRunner().invoke(app, ["serve", "--agent=shop", "--no-login", f"--bind={bind}"])
    assert (result.exit_code, "Choose another --bind" in result.output) == (1, True), result.output
