"""Sealed forwarders on real sockets: what they can do, and what members and ``doctor`` say about each slip."""

import asyncio
import re
import sys
from contextlib import contextmanager

import pytest
import zmq
from zmq.utils import z85

from tests.integration.runner.runners import APP, Runner
from tests.support.agents import Echo, agent
from tests.support.clusters import endpoint_of, eventually, new_cluster, node_of, strays_of, within
from tests.support.commands import run
from tests.support.forwarders import clean_environment, new_lab
from tests.support.messages import Text
from tests.support.ports import free_port
from tests.support.processes import ROOT
from tests.support.scanners import digest, exchange, host_scanner, messages
from tests.support.timeouts import NEVER_S
from tests.support.unreachable import dead_end
from zmqagents._platform import environment
from zmqagents.drop_in import GrpcWorkerAgentRuntime, GrpcWorkerAgentRuntimeHost
from zmqagents.forwarder import Forwarder
from zmqagents.keys import curve_secret, forwarder_key, make_key
from zmqagents.transport.zeromq.options import FORWARDER_KEY_ADVICE, KEY_ADVICE, SEALED_ADVICE, TCP_ADVICE

pytestmark = pytest.mark.integration

KEY = make_key()
FORWARDER_KEY = forwarder_key(KEY, "any")
SECRET = "the salary of Ann"


@pytest.fixture
async def lab():
    async with new_lab() as made:
        yield made


@pytest.fixture
async def cluster(lab):
    async with new_cluster() as made:
        made.name = lab.name
        yield made


@pytest.fixture
def member(cluster):
    """Starts a member that nobody can dial."""

    async def start(broker_url, *classes, key=KEY, **settings):
        return await cluster.host(
            *classes, seeds=[], broker_url=broker_url, cluster_key=key, advertise=nowhere, **settings
        )

    with dead_end() as nowhere:
        yield start


@pytest.fixture
def carried(monkeypatch):
    """All that forwarders have been sent, as pairs of sender and parts."""
    seen = []
    relay = Forwarder.on_message

    def watch(self, node_id, parts):
        seen.append((node_id, list(map(bytes, parts))))
        relay(self, node_id, parts)

    monkeypatch.setattr(Forwarder, "on_message", watch)
    return seen


def sealed(forwarder):
    return forwarder.endpoints[0].replace("tcp://", "sealed://")


def logged(caplog, logger):
    return "\n".join(record.getMessage() for record in caplog.records if record.name == logger)


@contextmanager
def clock_off_by(seconds):
    """Give the runtimes that start in this block a wrong clock."""

    class Wrong(environment.Environment):
        off_s = seconds

        def wall_us(self):
            return super().wall_us() + self.off_s * 1_000_000

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(environment, "current", Wrong())
        yield environment.current


async def doctor(cluster, broker_url, *, wait_s=0, key=KEY):
    arguments = ["--cluster", cluster.name, "--discovery", "none", "--listen", "loopback", "--wait", str(wait_s)]
    done = await run("doctor", *arguments, "--json", BROKER_URL=broker_url, ZMQAGENTS_CLUSTER_KEY=key or "")
    return {finding["check"]: finding for finding in done.document["findings"]}


async def test_forwarder_relays_calls_that_it_cannot_read(lab, member, carried):
    url = sealed(await lab.forwarder(cluster_key=FORWARDER_KEY))
    worker = await member(url, Echo)
    caller = await member(url)
    for text in (Text(SECRET), Text(SECRET * 200_000)):
        assert await within(caller.send_message(text, agent("echo"))) == text
    assert [(peer.path, peer.forwarder) for peer in caller.peers()] == [("forwarded", url)]
    assert strays_of(worker) == strays_of(caller) == 0
    await within(worker.stop())
    everything = b"".join(part for _, parts in carried for part in parts)
    assert len(everything) > 2 * 200_000 * len(SECRET)
    assert [text for text in (SECRET, "echo/default", "node-1", "127.0.0.1") if text.encode() in everything] == []


async def test_attachments_streams_and_events_cross_a_sealed_forwarder(lab, member):
    url = sealed(await lab.forwarder(cluster_key=FORWARDER_KEY))
    here, there = await member(url), await member(url)
    await host_scanner(here, "here")
    await host_scanner(there, "there")
    assert await within(exchange(here, "there")) == [list(map(digest, messages()))] * 3


async def test_changed_message_is_logged_and_resets_no_link(lab, member, carried, caplog):
    forwarder = await lab.forwarder(cluster_key=FORWARDER_KEY)
    worker = await member(sealed(forwarder), Echo)
    caller = await member(sealed(forwarder))
    await within(caller.send_message(Text("one"), agent("echo")))
    for sender, (head, *rest) in carried.copy():
        if head[38:39] == b"\xc1":
            forwarder.on_message(sender, [head[:-1] + bytes([head[-1] ^ 1]), *rest])
    assert await within(caller.send_message(Text("two"), agent("echo"))) == Text("two")
    assert f"from the forwarder at {sealed(forwarder)}: a message that was changed" in caplog.text
    assert strays_of(worker) > 0
    assert [node_of(one).counters.resets for one in (worker, caller)] == [0, 0]


async def test_member_does_not_admit_the_forwarders_key_pair(lab, cluster, caplog):
    url = sealed(await lab.forwarder(cluster_key=FORWARDER_KEY))
    worker = await cluster.host(broker_url=url, cluster_key=KEY)
    its_secret, members_secret = (z85.encode(curve_secret(key, cluster.name)) for key in (FORWARDER_KEY, KEY))
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.linger = 0
        socket.curve_secretkey, socket.curve_publickey = its_secret, zmq.curve_public(its_secret)
        socket.curve_serverkey = zmq.curve_public(members_secret)  # even if it knew that
        socket.connect(endpoint_of(worker))
        await eventually(lambda: "a connection from it was refused: it has another cluster key" in caplog.text)


@pytest.mark.parametrize(
    ("its_key", "scheme", "members_key"),
    [(FORWARDER_KEY, "tcp", KEY), (FORWARDER_KEY, "tcp", None), (KEY, "sealed", KEY), (None, "sealed", KEY)],
    ids=["tcp for sealed", "a member without a key", "sealed for tcp", "a forwarder without a key"],
)
async def test_wrong_scheme_is_not_downgraded_and_the_member_names_the_way_out(
    lab, member, caplog, its_key, scheme, members_key
):
    forwarder = await lab.forwarder(cluster_key=its_key)
    url = forwarder.endpoints[0].replace("tcp", scheme)
    await member(url, key=members_key, join_timeout_s=0.1)
    advice = re.escape({"tcp": TCP_ADVICE, "sealed": SEALED_ADVICE}[scheme])
    await eventually(lambda: re.search(f"{url} .*{advice}", logged(caplog, "zmqagents")))
    if its_key and members_key:  # otherwise, only the side that notices first may be able to tell
        await eventually(lambda: FORWARDER_KEY_ADVICE in logged(caplog, "zmqagents.forwarder"))
    assert forwarder.relay.counters.attached == 0
    assert [text for text in (KEY_ADVICE, KEY[-30:], FORWARDER_KEY[-30:]) if text in caplog.text] == []


async def test_member_of_both_kinds_of_forwarder_meets_the_members_of_each(lab, member):
    plain_url = (await lab.forwarder(cluster_key=KEY)).endpoints[0]
    sealed_url = sealed(await lab.forwarder(cluster_key=FORWARDER_KEY))
    worker = await member(f"{plain_url},{sealed_url}", Echo)
    for url in (plain_url, sealed_url):
        caller = await member(url)
        assert await within(caller.send_message(Text("hello"), agent("echo"))) == Text("hello")
        await within(caller.stop())
        await eventually(lambda: not worker.peers())


@pytest.mark.parametrize(("off_s", "said"), [(400, "s ahead of this host's"), (-400, "s behind this host's")])
async def test_clocks_that_differ_are_named_in_the_log_and_in_errors(lab, member, caplog, off_s, said):
    url = sealed(await lab.forwarder(cluster_key=FORWARDER_KEY))
    caller = await member(url)
    with clock_off_by(off_s):
        await member(url, Echo, join_timeout_s=0.1)
    await eventually(lambda: "ahead" in caplog.text and "behind" in caplog.text)
    with pytest.raises(TimeoutError, match=rf"node-2 .* its clock is [34]\d\d {said}.* within 300 s"):
        await caller.wait_for_agents("echo", timeout_s=0.01)


async def test_process_with_a_wrong_clock_holds_up_no_newcomer_and_joins_once_it_is_right(lab, member):
    url = sealed(await lab.forwarder(cluster_key=FORWARDER_KEY))
    with clock_off_by(600) as clock:
        astray = await member(url)
    worker = await member(url, Echo, join_timeout_s=NEVER_S)
    assert await within(worker.send_message(Text("hello"), agent("echo"))) == Text("hello")
    await eventually(lambda: node_of(astray).is_alone_by_its_clock)
    clock.off_s = 0
    await within(astray.wait_for_agents("echo"))
    assert not node_of(astray).is_alone_by_its_clock


async def test_clocks_may_differ_by_four_minutes(lab, member):
    url = sealed(await lab.forwarder(cluster_key=FORWARDER_KEY))
    with clock_off_by(240):
        await member(url, Echo)
    assert await within((await member(url)).send_message(Text("hello"), agent("echo"))) == Text("hello")


async def test_start_without_the_extra_names_it(monkeypatch, cluster):
    monkeypatch.delitem(sys.modules, "zmqagents.transport.sealing", raising=False)
    monkeypatch.setitem(sys.modules, "cryptography.exceptions", None)
    runtime = cluster.make(broker_url=f"sealed://127.0.0.1:{free_port()}", cluster_key=KEY)
    with pytest.raises(ImportError, match=r"pip install .*\[sealed\]"):
        await runtime.start()


@pytest.mark.slow
async def test_doctor_says_which_kind_each_forwarder_is(lab, cluster):
    sealed_one, plain = [await lab.forwarder(cluster_key=key) for key in (FORWARDER_KEY, KEY)]
    keyless = await lab.forwarder(bind=("tcp://127.0.0.1:0",) * 2)
    mistaken = sealed_one.endpoints[0]
    command = "`zmqagents keygen --forwarder`"
    findings = await doctor(cluster, f"{sealed(sealed_one)},{plain.endpoints[0]},{mistaken}", wait_s=1)
    assert findings["forwarders"]["seen"].split("; ") == [
        f"{sealed(sealed_one)}: a sealed forwarder, which can't read or change messages",
        f"{plain.endpoints[0]}: a forwarder with the cluster key, which can read and change messages (see {command})",
        f"{mistaken}: somebody listens there, but doesn't relay for this process",
    ]
    assert findings["forwarders"]["status"] == "warn"
    findings = await doctor(cluster, ",".join(keyless.endpoints), key=None, wait_s=1)
    assert findings["forwarders"]["seen"].count("a forwarder with this user's key") == 2
    assert findings["forwarders"]["status"] == "ok"


@pytest.mark.slow
async def test_doctor_names_a_clock_that_differs(lab, cluster, member):
    url = sealed(await lab.forwarder(cluster_key=FORWARDER_KEY))
    with clock_off_by(-3_600):
        await member(url)
    finding = (await doctor(cluster, url, wait_s=1))["others' clocks"]
    assert finding["status"] == "fail"
    assert re.search(r"the clock of node-1 \(\w+\) is 3,6\d\d s behind this host's", finding["seen"])


@pytest.mark.slow
async def test_worker_whose_clock_differs_from_all_others_is_not_ready(lab, cluster, member, tmp_path):
    url = sealed(await lab.forwarder(cluster_key=FORWARDER_KEY))
    with clock_off_by(-600):
        await member(url)
    (tmp_path / "app.py").write_text(APP)
    options = ["--cluster", cluster.name, "--discovery", "none", "--listen", "loopback"]
    variables = {"PYTHONPATH": str(ROOT), "XDG_STATE_HOME": str(tmp_path), "ZMQAGENTS_CLUSTER_KEY": KEY}
    runner = Runner(tmp_path, ["app:setup", *options], {**clean_environment(), **variables, "BROKER_URL": url})

    async def until_it_blames_its_clock():
        while "its clock differs" not in str(await runner.until(503)):  # noqa: ASYNC110 - another process
            await asyncio.sleep(0.1)

    try:
        await within(until_it_blames_its_clock())
    finally:
        runner.process.kill()
        runner.process.wait()


@pytest.mark.parametrize("hosts_key", [FORWARDER_KEY, KEY], ids=["forwarder key", "cluster key"])
async def test_drop_in_host_and_workers_share_a_sealed_address(lab, monkeypatch, carried, caplog, hosts_key):
    address = f"sealed://localhost:{free_port()}"
    monkeypatch.setenv("ZMQAGENTS_CLUSTER", lab.name)
    monkeypatch.setenv("ZMQAGENTS_CLUSTER_KEY", hosts_key)
    host = GrpcWorkerAgentRuntimeHost(address)
    host.start()
    try:
        with dead_end() as nowhere:
            settings = {"cluster_key": KEY, "listen": "loopback", "advertise": nowhere}
            async with (
                GrpcWorkerAgentRuntime(address, **settings) as worker,
                GrpcWorkerAgentRuntime(address, **settings) as caller,
            ):
                await Echo.register(worker, "echo", Echo)
                assert await within(caller.send_message(Text(SECRET), agent("echo"))) == Text(SECRET)
    finally:
        await host.stop()
    assert not any(SECRET.encode() in part for _, parts in carried for part in parts)
    assert "its record is not kept" not in caplog.text
