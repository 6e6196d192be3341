"""Which changes make ``zmqagents dev`` reload, and what a reload does to variables and to running work."""

import asyncio
import json
import os
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.support.clusters import eventually
from tests.support.processes import FORKED

pytestmark = [pytest.mark.integration]

PARROT = Path(__file__).with_name("parrot.py").read_text()
CHAT = "Polly Parrot/ann/turns"
LIBRARY = """
import importlib.metadata, sqlite3
from pathlib import Path
from autogen_core import MessageContext, RoutedAgent, rpc

importlib.metadata.entry_points()
BOOKS = sorted(path.name for path in Path("books").iterdir())

class Desk(RoutedAgent):
    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        if message == "write":
            Path("books/own.txt").touch()
            Path("books/own").mkdir()
            self.index = sqlite3.connect("books/index.db")
            self.index.execute("PRAGMA journal_mode=WAL")
            self.index.execute("CREATE TABLE titles (title)")
        return " ".join(BOOKS)

async def setup(runtime):
    await Desk.register(runtime, "desk", lambda: Desk("Lists books"))
"""
BLOCKING = """
import asyncio, time
from pathlib import Path
from autogen_core import DefaultTopicId, MessageContext, RoutedAgent, default_subscription, event, rpc

EDITS = 0

def block(name):
    Path(f"{name}-{EDITS}").touch()
    time.sleep(3600 if EDITS < 4 else 0)

@default_subscription
class Mill(RoutedAgent):
    @rpc
    async def on_order(self, message: str, ctx: MessageContext) -> str:
        while not Path("accepted").exists():
            await asyncio.sleep(0.01)
        if message == "event":
            await self.runtime.publish_message(1, DefaultTopicId(source="other"), durable=True)
        else:
            block("job")
        return "ground"

    @event
    async def on_grain(self, message: int, ctx: MessageContext) -> None:
        block("event")

async def setup(runtime):
    await Mill.register(runtime, "mill", lambda: Mill("Grinds"))
"""


async def command(project, line):
    """The JSON output of a command with the options that the server has printed."""
    [options] = await project.printed("other commands join with (.*)\n")
    arguments = [FORKED, "-m", "zmqagents", *shlex.split(line), *shlex.split(options), "--json"]
    return json.loads(await asyncio.to_thread(subprocess.check_output, arguments, cwd=project.folder.parent))


async def test_env_file_is_named_if_nobody_reads_it(project):
    project.write("app.py", PARROT.replace('MODEL = "old"', 'MODEL = os.environ["PARROT_MODEL"]'))
    await project.start()
    await project.printed("KeyError")
    project.write(".env", "PARROT_MODEL=one")
    await project.printed(r"(?s)\.env changed.*KeyError.*add --env-file \.env\n")

    project.edit("app.py", "import os\n", "import os\nimport dotenv; dotenv.load_dotenv()\n")

    assert await project.reply(f"{CHAT}/1", "a") == "one 1: a"
    assert "--env-file" not in project.output.partition("app.py changed")[2]


async def test_env_file_is_loaded_before_the_frameworks_of_each_worker(project, tmp_path):
    (tmp_path / "site").mkdir()
    (tmp_path / "site/openai_plugin.py").write_text("import os; MODEL = os.environ['PARROT_MODEL']")
    project.environment["PYTHONPATH"] += f"{os.pathsep}{tmp_path / 'site'}"
    project.write("app.py", PARROT.replace('MODEL = "old"', "from openai_plugin import MODEL"))
    await project.start("--env-file", "keys")
    await project.printed("--env-file .*keys: No such file")

    for number, model in enumerate(["one", "three"], start=1):
        project.write("keys", f"PARROT_MODEL={model}\nZMQAGENTS_CALL_TIMEOUT_S=none at all\n")
        assert await project.reply(f"{CHAT}/{number}", "a") == f"{model} {number}: a"
    project.edit("app.py", "A cart", "A basket")
    assert await project.reply(f"{CHAT}/3", "a") == "three 3: a"
    await project.printed("ignoring ZMQAGENTS_CALL_TIMEOUT_S")


async def test_new_file_in_a_listed_folder_reloads_unless_the_application_has_made_it(project):
    async def call(text):
        return (await project.http.post("/agents/desk/1/calls/str", json=text)).json()

    (project.folder / "books").mkdir()
    project.write("app.py", LIBRARY)
    await project.start()
    await call("write")
    project.write("notes.txt", "Only Python's import system has listed this folder.")
    assert await call("list") == ""

    project.write("books/emma.txt", "")

    assert "emma.txt" in await call("list")
    assert await project.printed("(.*) changed") == [str(Path("books/emma.txt"))]


@pytest.mark.parametrize("work", ["job", "event"])
async def test_reloads_that_kill_a_blocked_worker_make_no_dead_letter(project, work):
    project.write("app.py", BLOCKING)
    await project.start()
    await project.printed("ready in")
    accepted = await project.http.post("/agents/mill/1/calls/str", json=work, headers={"Prefer": "respond-async"})
    assert accepted.status_code == 202
    project.write("accepted", "")

    for edits in range(4):
        await eventually((project.folder / f"{work}-{edits}").exists)
        project.edit("app.py", f"EDITS = {edits}", f"EDITS = {edits + 1}")

    await eventually((project.folder / f"{work}-4").exists)
    assert (await command(project, "dead-letters list"))["dead_letters"] == []
    assert (await command(project, "call mill/1 '\"flour\"' --message-type str"))["reply"] == "ground"
    assert "instance_id" not in project.output
