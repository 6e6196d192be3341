"""Windows processes under plain ``asyncio.run``. Wine delivers SIGINT as Ctrl-C; the test's own process is Linux."""

import asyncio
import contextlib
import json
import re
import signal
import socket

import pytest
from autogen_core import AgentId, TopicId

from tests.support.clusters import eventually, new_name, within
from tests.windows.tally import Tally
from tests.windows.wine import ROOT
from zmqagents.keys import make_key

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]  # the first test may have to install Python

TALLY = AgentId("tally", "a")
# Under Wine, Python's own wake-up for Ctrl-C can fail while another thread is waking the loop, which is as good.
WAKE_UP_COLLISION = re.compile(rb"send to the signal wakeup fd:\s+Traceback")


async def output_of(process, given=b""):
    output, log = await within(process.communicate(given))
    assert process.returncode == 0, log.decode(errors="replace")
    assert b"Traceback" not in WAKE_UP_COLLISION.sub(b"", log), log.decode(errors="replace")
    return output.decode().strip()


async def interrupt(process):
    process.send_signal(signal.SIGINT)
    await output_of(process)


@pytest.fixture
def tally(windows, cluster):
    async def start(**settings):
        settings = {"cluster": cluster.name, "seeds": cluster.endpoints(), **settings}
        worker = await windows("-m", "tests.windows.tally", json.dumps(settings))
        assert (await within(worker.stdout.readline())).strip() == b"started"
        return worker

    return start


async def test_quick_start_answers_over_mdns_and_ends_at_ctrl_c(windows, tmp_path):
    name = new_name()
    guide = (ROOT / "docs/quickstart.md").read_text()
    for file, code in re.findall(r"`(\w+\.py)`:\s+```python\n(.*?)```", guide, re.DOTALL):
        (tmp_path / file).write_text(code.replace('"quickstart"', f'"{name}", discovery_timeout_s=60'))
    worker = await windows("worker.py")
    assert await output_of(await windows("coordinator.py")) == "Answer(text='worker/default says HELLO')"
    await interrupt(worker)


@contextlib.asynccontextmanager
async def tcp_port_for(path):
    """The test databases listen on Unix sockets, which Wine lacks."""

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def relay(reader, writer):
        server_reader, server_writer = await asyncio.open_unix_connection(path)
        await asyncio.gather(copy(reader, server_writer), copy(server_reader, writer))

    with contextlib.closing(await asyncio.start_server(relay, "127.0.0.1")) as server:
        yield server.sockets[0].getsockname()[1]


@pytest.fixture(params=["sqlite", *(pytest.param(name, marks=pytest.mark.soak) for name in ("postgresql", "redis"))])
async def state(request, tmp_path):
    if request.param == "sqlite":
        yield f"sqlite:///Z:{tmp_path}/tally.db"
        return
    server = request.getfixturevalue(f"{request.param}_server")
    url = server.fresh_url()
    if request.param == "redis":
        async with tcp_port_for(f"{server.folder}/socket") as port:
            yield f"redis://127.0.0.1:{port}?socket_keepalive=false"  # Wine lacks its socket options
    else:
        async with tcp_port_for(f"{server.folder}/.s.PGSQL.5432") as port:
            yield url.replace(f"host={server.folder}", f"host=127.0.0.1&port={port}&gssencmode=disable")


async def test_state_survives_a_kill(state, tally, cluster, wine):
    caller = await cluster.host()
    worker = await tally(state=state)
    assert await within(caller.send_message(3, TALLY)) == 3
    worker.kill()
    await eventually(lambda: not caller.peers())
    await asyncio.to_thread(wine.restart)
    worker = await tally(state=state)
    assert await within(caller.send_message(4, TALLY)) == 7
    await interrupt(worker)


async def test_command_line_imports_from_a_pipe_into_the_default_store(windows, tmp_path):
    line = json.dumps({"agent": "tally/a", "state": {"total": 7}})
    command = "-m", "zmqagents", "state"
    await output_of(await windows(*command, "import", "-", XDG_STATE_HOME=f"Z:{tmp_path}/a b"), line.encode())
    url = "sqlite:Z:" + str(tmp_path / "a b/zmqagents/default.db").replace("/", "\\")
    exported = json.loads(await output_of(await windows(*command, "export", ZMQAGENTS_STATE=url)))
    assert (exported["agent"], exported["state"]) == ("tally/a", {"total": 7})


async def test_linux_reaches_a_worker_with_eager_tasks_over_encrypted_connections(tally, cluster):
    key = make_key()
    caller = await cluster.host(cluster_key=key)
    worker = await tally(cluster_key=key, eager=True)
    large = "x" * (3 << 20)
    assert await within(caller.send_message(large, TALLY)) == f"{large} ProactorEventLoop"
    totals = await within(asyncio.gather(*(caller.send_message(1, TALLY) for _ in range(20))))
    assert sorted(totals) == list(range(1, 21))
    publisher = await cluster.host(cluster_key=key)
    await within(publisher.wait_for_agents("tally"))
    for _ in range(20):
        await publisher.publish_message(1, TopicId("numbers", "a"))
    await within(publisher.stop_when_idle())
    assert await within(caller.send_message(0, TALLY)) == 40
    await interrupt(worker)


async def test_forwarder_names_a_taken_port_and_then_connects_two_runtimes(windows, cluster):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        endpoint = f"tcp://127.0.0.1:{taken.getsockname()[1]}"
        command = "-m", "zmqagents.forwarder", "--bind", endpoint, "--cluster", cluster.name
        _, log = await within((await windows(*command)).communicate())
    assert b"is taken" in log
    forwarder = await windows(*command)
    await within(forwarder.stderr.readline())
    _, caller = await cluster.pair(Tally, broker_url=endpoint, seeds=[])
    assert await within(caller.send_message(5, TALLY)) == 5
    await cluster.close()
    await interrupt(forwarder)


@pytest.mark.parametrize("end", ["ctrl-c", pytest.param("kill", marks=pytest.mark.soak)])
async def test_runner_serves_a_blocking_client_and_ends_with_its_worker(windows, cluster, tmp_path, end):
    caller = await cluster.host()
    settings = {"cluster": cluster.name, "discovery": "none", "seeds": cluster.endpoints()[0], "state": "memory"}
    variables = {f"ZMQAGENTS_{name.upper()}": value for name, value in settings.items()}
    runner = await windows("-m", "zmqagents", "run", "tests.integration.programs.served:setup", **variables)
    await within(runner.stderr.readuntil(b"is ready"))
    await output_of(await windows("-m", "tests.integration.programs.blocking_script", "{}", **variables))
    assert await within(caller.send_message(0, AgentId("clerk", "events"))) == 200
    if end == "kill":
        runner.kill()
    else:
        await interrupt(runner)
        assert list(tmp_path.glob("cleaned-*"))
    await eventually(lambda: not caller.peers())
