"""Programs for AutoGen's gRPC runtime run on ``zmqagents.drop_in``."""

import asyncio
import inspect
import logging
import signal
import socket
import sys
from contextlib import asynccontextmanager
from importlib import import_module

import pytest
from autogen_core import (
    AgentId,
    DefaultTopicId,
    TopicId,
    TypeSubscription,
    default_subscription,
    try_get_known_serializers_for_type,
)

from tests.support.clusters import eventually, new_name, node_of
from tests.support.drop_in import News, Question, Reader
from tests.support.internals import lifecycle_of
from tests.support.ports import free_port
from tests.support.processes import programs
from tests.support.timeouts import NEVER_S
from zmqagents import ConfigError, SerializationError, ZmqAgentRuntime
from zmqagents.drop_in import GrpcWorkerAgentRuntime, GrpcWorkerAgentRuntimeHost
from zmqagents.keys import make_key
from zmqagents.runtime.cluster import membership
from zmqagents.transport.zeromq.refusal import is_refused
from zmqagents.transport.zeromq.transport import ZeroMqTransport

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def cluster(monkeypatch):
    name = new_name()
    monkeypatch.setenv("ZMQAGENTS_CLUSTER", name)
    return name


@pytest.fixture
def address():
    return f"localhost:{free_port()}"


@pytest.fixture
async def host(address):
    host = GrpcWorkerAgentRuntimeHost(address=address)
    host.start()
    yield host
    await host.stop()


@pytest.fixture
async def new_worker(address):
    made = []

    def make(host_address=address, **settings):
        made.append(GrpcWorkerAgentRuntime(host_address=host_address, **settings))
        return made[-1]

    yield make
    for worker in made:
        await worker.close()


async def register_reader(worker, name):
    heard = []
    await Reader.register(worker, name, lambda: Reader(heard.append))
    return heard


def subscribers_known_to(worker, topic_type="default"):
    """Doesn't let the event loop turn, so nothing can arrive meanwhile."""
    return sorted(node_of(worker).directory.agent_types(topic_type))


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("ours", [GrpcWorkerAgentRuntime, GrpcWorkerAgentRuntimeHost])
def test_each_public_method_of_autogen_is_there_with_its_arguments(ours):
    pytest.importorskip("grpc")
    theirs = getattr(import_module("autogen_ext.runtimes.grpc"), ours.__name__)
    for name, method in inspect.getmembers(theirs, inspect.isfunction):
        if name == "__init__" or not name.startswith("_"):
            parameters = inspect.signature(method).parameters.values()
            named = {p.name: None for p in parameters if p.kind is not p.POSITIONAL_ONLY}
            positional = [None for p in parameters if p.kind is not p.KEYWORD_ONLY]
            inspect.signature(getattr(ours, name)).bind(*positional)
            if len(named) == len(parameters):
                inspect.signature(getattr(ours, name)).bind(**named)


@pytest.mark.usefixtures("host")
class TestSubscriptions:
    async def test_first_event_reaches_the_agent_that_was_registered_last(self, new_worker, caplog):
        first, second = new_worker(), new_worker()
        await first.start()
        own = await register_reader(first, "first")
        await second.start()
        other = await register_reader(second, "second")
        await first.publish_message(News("tea"), DefaultTopicId())
        await eventually(lambda: own == other == ["tea"])
        assert warnings_in(caplog) == []

    async def test_plain_runtime_confirms_a_subscription(self, new_worker, address, cluster, caplog):
        worker = new_worker()
        await worker.start()
        async with ZmqAgentRuntime(cluster=cluster, discovery="none", broker_url=address) as plain:
            await eventually(worker.peers)
            heard = await register_reader(worker, "reader")
            assert subscribers_known_to(plain) == ["reader"]
            await plain.publish_message(News("tea"), DefaultTopicId())
            await eventually(lambda: heard == ["tea"])
        assert warnings_in(caplog) == []

    async def test_added_and_removed_subscription_is_known_everywhere_at_once(self, new_worker):
        workers = [new_worker() for _ in range(3)]
        await asyncio.gather(*(worker.start() for worker in workers))
        subscription = TypeSubscription("prices", "reader")
        await workers[0].add_subscription(subscription)
        assert [subscribers_known_to(worker, "prices") for worker in workers[1:]] == [["reader"]] * 2
        await workers[0].remove_subscription(subscription.id)
        assert [subscribers_known_to(worker, "prices") for worker in workers[1:]] == [[]] * 2

    async def test_subscription_before_the_start_is_known_once_that_returns(self, new_worker):
        first, second = new_worker(), new_worker()
        await first.start()
        await register_reader(second, "second")
        await second.start()
        assert subscribers_known_to(first) == ["second"]

    async def test_subscription_waits_for_a_start_that_is_not_awaited(self, new_worker):
        first, second = new_worker(), new_worker()
        first.start()
        await register_reader(first, "first")
        second.start()
        await register_reader(second, "second")
        assert subscribers_known_to(first) == subscribers_known_to(second) == ["first", "second"]

    async def test_handler_can_subscribe(self, new_worker):
        class Follower(Reader):
            async def on_message_impl(self, message, ctx):
                await self.runtime.add_subscription(TypeSubscription(message.text, self.id.type))

        first, second = new_worker(), new_worker()
        await first.start()
        await second.start()
        await Follower.register(second, "follower", lambda: Follower(None))
        await first.send_message(Question("prices"), AgentId("follower", "default"))
        assert await first.recipients(TopicId("prices", "tea")) == [AgentId("follower", "tea")]

    @pytest.mark.slow
    async def test_blocked_worker_is_not_waited_for_again_and_misses_no_subscriber(self, new_worker, address, cluster):
        early, late = new_worker(), new_worker(join_timeout_s=0.5)
        await early.start()
        async with programs() as launch:
            blocked = await launch("drop_in", address=address, name="own", environment={"ZMQAGENTS_CLUSTER": cluster})
            await blocked.report("ready")
            await blocked.ask("prompt")
            await eventually(lambda: [peer.state for peer in early.peers()] == ["busy"])

            requests = node_of(early).pending.next_id()
            heard_early = await register_reader(early, "early")
            assert node_of(early).pending.next_id() == requests + 1  # none in between
            await late.start()
            heard_late = await register_reader(late, "late")

            await blocked.ask("publish", text="tea")
            await eventually(lambda: heard_early == heard_late == ["tea"])

    @pytest.mark.slow
    async def test_event_of_a_new_worker_waits_for_a_blocked_subscriber(self, new_worker, address, cluster):
        async with programs() as launch:
            blocked = await launch("drop_in", address=address, name="own", environment={"ZMQAGENTS_CLUSTER": cluster})
            await blocked.report("ready")
            await blocked.ask("prompt")
            late = new_worker(join_timeout_s=0.5)
            await late.start()
            await eventually(lambda: subscribers_known_to(late) == ["own"])
            await late.publish_message(News("tea"), DefaultTopicId())
            assert len(late.peers()) == 1
            await blocked.tell("continue")
            assert (await blocked.report("news"))["value"] == "tea"


@pytest.mark.usefixtures("host")
class TestMistypedDataclasses:
    async def test_request_response_and_event_arrive_as_they_are(self, new_worker, caplog):
        @default_subscription
        class Echo(Reader):
            async def on_message_impl(self, message, ctx):
                heard.append(message)
                return message

        heard = []
        server, client = new_worker(), new_worker()
        await server.start()
        await client.start()
        await Echo.register(server, "echo", lambda: Echo(None))
        client.add_message_serializer(try_get_known_serializers_for_type(Question))
        assert await client.send_message(Question(None), AgentId("echo", "default")) == Question(None)
        await client.publish_message(News(3), DefaultTopicId())
        await eventually(lambda: heard == [Question(None), News(3)])
        assert warnings_in(caplog) == []

    async def test_event_of_a_persisted_agent_warns_that_it_is_not_stored(self, new_worker, tmp_path, caplog):
        class Reporter(Reader):
            async def on_message_impl(self, message, ctx):
                await self.publish_message(News(None), DefaultTopicId())

            async def save_state(self):
                return {}

            async def load_state(self, state):
                pass

        publisher, subscriber = (new_worker(state=f"sqlite:{tmp_path / 'state.db'}") for _ in range(2))
        await publisher.start()
        await subscriber.start()
        await Reporter.register(publisher, "reporter", lambda: Reporter(None))
        heard = await register_reader(subscriber, "reader")
        await publisher.send_message(Question("tea"), AgentId("reporter", "default"))
        await eventually(lambda: heard == [None])
        assert "would not survive a crash" in caplog.text

    async def test_job_and_reminder_are_refused(self, new_worker, tmp_path):
        worker = new_worker(state=f"sqlite:{tmp_path / 'state.db'}")
        await worker.start()
        await register_reader(worker, "reader")
        with pytest.raises(SerializationError, match="text: declared str"):
            await worker.submit(Question(None), AgentId("reader", "default"))
        with pytest.raises(SerializationError, match="text: declared str"):
            await worker.remind(AgentId("reader", "default"), Question(None), in_s=60)


class TestLifecycle:
    async def test_workers_of_two_hosts_do_not_meet(self, host, new_worker):
        other_address = f"localhost:{free_port()}"
        other_host = GrpcWorkerAgentRuntimeHost(other_address)
        other_host.start()
        try:
            workers = [new_worker(), new_worker(), new_worker(other_address)]
            for worker in workers:
                await worker.start()
            assert [len(worker.peers()) for worker in workers] == [1, 1, 0]
        finally:
            await other_host.stop()

    async def test_host_may_start_last_and_stop_first(self, address, new_worker, caplog):
        host = GrpcWorkerAgentRuntimeHost(address)
        first, second = new_worker(), new_worker()
        starts = [first.start(), second.start()]
        await eventually(lambda: lifecycle_of(second).running)
        host.start()
        try:
            await asyncio.gather(*starts)
            await register_reader(second, "second")
        finally:
            await host.stop()
        assert await first.send_message(Question("tea"), AgentId("second", "default")) == Question("second: tea")
        await second.stop()
        await first.stop()
        assert warnings_in(caplog) == []

    @pytest.mark.parametrize("has_grpc", [False, True])
    async def test_start_raises_while_the_host_is_down(self, address, new_worker, monkeypatch, has_grpc):
        if has_grpc:
            grpc = pytest.importorskip("grpc")
        else:
            monkeypatch.delitem(sys.modules, "grpc", raising=False)
        monkeypatch.setattr(membership, "FORWARDER_WAIT_S", NEVER_S)
        worker = new_worker(join_timeout_s=0.1)
        with pytest.raises(ConnectionError, match=r"no host responds at .*: start the host before") as raised:
            await worker.start()
        if has_grpc:
            assert isinstance(raised.value, grpc.aio.AioRpcError)
            assert raised.value.code() is grpc.StatusCode.UNAVAILABLE

    async def test_worker_keeps_its_agents_for_a_start_after_the_hosts(self, address, new_worker):
        host = GrpcWorkerAgentRuntimeHost(address)
        worker, publisher = new_worker(join_timeout_s=0.1), new_worker()
        heard = await register_reader(worker, "reader")
        with pytest.raises(ConnectionError):
            await worker.start()
        host.start()
        try:
            await worker.start()
            await publisher.start()
            await publisher.publish_message(News("tea"), DefaultTopicId())
            await eventually(lambda: heard == ["tea"])
        finally:
            await host.stop()

    async def test_event_is_refused_after_a_failed_start_that_nobody_awaits(self, new_worker):
        worker = new_worker(join_timeout_s=0.1)
        worker.start()
        await eventually(lambda: not lifecycle_of(worker).started)
        with pytest.raises(RuntimeError, match="no host responds"):
            await worker.publish_message(News("tea"), DefaultTopicId())

    async def test_start_waits_longer_for_a_host_whose_port_is_open(self, address, new_worker, monkeypatch):
        monkeypatch.setattr(membership, "FORWARDER_WAIT_S", NEVER_S)
        probes = []

        async def is_open(transport, endpoint):
            probes.append(endpoint)
            return False

        monkeypatch.setattr(ZeroMqTransport, "refuses", is_open)
        host = GrpcWorkerAgentRuntimeHost(address)
        starting = asyncio.create_task(new_worker(join_timeout_s=0.1).start())
        await eventually(lambda: probes)
        host.start()
        try:
            await starting
        finally:
            await host.stop()

    async def test_one_host_of_a_list_suffices(self, host, address, new_worker):
        port = address.partition(":")[2]
        await new_worker(f"ipv4:127.0.0.1:{free_port()},127.0.0.1:{port}").start()

    async def test_start_is_a_coroutine_for_a_task_or_another_thread(self, host, new_worker):
        first, second = new_worker(), new_worker()
        loop = asyncio.get_running_loop()
        await asyncio.create_task(first.start())
        await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(second.start(), loop).result())
        assert len(first.peers()) == len(second.peers()) == 1

    async def test_one_signal_stops_host_and_worker(self, address, new_worker, caplog):
        host = GrpcWorkerAgentRuntimeHost(address)
        host.start()
        worker = new_worker()
        await worker.start()
        before = signal.getsignal(signal.SIGINT)
        stops = asyncio.gather(host.stop_when_signal(), worker.stop_when_signal())
        await eventually(lambda: signal.getsignal(signal.SIGINT) is not before)
        signal.raise_signal(signal.SIGINT)
        await stops
        assert warnings_in(caplog) == []
        with pytest.raises(RuntimeError, match="Host runtime is not started"):
            await host.stop()

    async def test_host_starts_once_and_again_after_its_stop(self, host, new_worker):
        with pytest.raises(RuntimeError, match="Host runtime is already started"):
            host.start()
        await host.stop(grace=0)
        host.start()
        first, second = new_worker(), new_worker()
        await first.start()
        await second.start()
        assert len(second.peers()) == 1


def has_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")


@asynccontextmanager
async def host_at(name, port=None):
    port = port or free_port()
    host = GrpcWorkerAgentRuntimeHost(f"{name}:{port}")
    host.start()
    try:
        yield port
    finally:
        await host.stop()


class TestAddresses:
    @needs_ipv6
    @pytest.mark.parametrize(
        ("listening", "dialled"),
        [
            ("0.0.0.0", ["0.0.0.0", "[::]", "localhost", "127.0.0.1", "[::1]"]),
            ("[::]", ["0.0.0.0", "[::]", "localhost", "127.0.0.1", "[::1]"]),
            ("localhost", ["0.0.0.0", "[::]", "LOCALHOST", "dns:///localhost", "127.0.0.1"]),
            ("[::1]", ["[::]", "localhost", "[::1]"]),
        ],
    )
    async def test_workers_meet_at_a_host_of_this_machine(self, listening, dialled, new_worker, monkeypatch, caplog):
        monkeypatch.setenv("ZMQAGENTS_CLUSTER_KEY", make_key())
        async with host_at(listening) as port:
            workers = [new_worker(f"{name}:{port}", listen="loopback") for name in dialled]
            for worker in workers:
                await worker.start()
            assert len(workers[-1].peers()) == len(workers) - 1
            assert not warnings_in(caplog)

    @needs_ipv6
    @pytest.mark.parametrize("name", ["0.0.0.0", "localhost"])
    async def test_host_without_a_key_does_not_add_ipv6(self, name, monkeypatch):
        monkeypatch.setenv("ZMQAGENTS_INSECURE_LAN", "1")
        async with host_at(name) as port:
            assert await is_refused(f"tcp://[::1]:{port}")

    @needs_ipv6
    async def test_host_at_0_0_0_0_and_its_workers_use_ipv4_if_ipv6_has_the_port_taken(self, new_worker, monkeypatch):
        monkeypatch.setenv("ZMQAGENTS_CLUSTER_KEY", make_key())
        with socket.create_server(("::1", free_port()), family=socket.AF_INET6) as taken:
            async with host_at("0.0.0.0", taken.getsockname()[1]) as port:
                await new_worker(f"localhost:{port}", listen="loopback").start()

    @pytest.mark.parametrize("name", ["0.0.0.0", "[::]"])
    async def test_wildcards_work_on_a_machine_without_ipv6(self, name, new_worker, monkeypatch):
        monkeypatch.setenv("ZMQAGENTS_CLUSTER_KEY", make_key())
        monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
        async with host_at(name) as port:
            await new_worker(f"{name}:{port}", listen="loopback").start()

    @pytest.mark.parametrize(
        ("text", "endpoints"),
        [
            ("dns:hub:1", ["hub:1"]),
            ("dns:/hub:1", ["hub:1"]),
            ("dns:[::1]:1", ["[::1]:1"]),
            ("dns:1", ["dns:1"]),
            ("unix:1", ["unix:1"]),
            ("ipv4:///0.0.0.0:1", ["127.0.0.1:1"]),
            ("ipv4:127.0.0.1:1,127.0.0.2:2,", ["127.0.0.1:1", "127.0.0.2:2"]),
            ("ipv6:[::1]:1,[::1]:2", ["[::1]:1", "[::1]:2"]),
        ],
    )
    def test_worker_takes_the_schemes_of_grpc(self, text, endpoints):
        assert GrpcWorkerAgentRuntime(text).config.forwarders() == tuple(f"tcp://{one}" for one in endpoints)

    async def test_host_on_port_0_logs_a_port_at_which_workers_meet(self, new_worker, caplog):
        caplog.set_level(logging.INFO, "zmqagents")
        host = GrpcWorkerAgentRuntimeHost("localhost:0")
        host.start()
        try:
            address = caplog.messages[-1].removeprefix("the host listens at tcp://")
            first, second = new_worker(f"ipv4:{address}"), new_worker(f"dns:{address}")
            await first.start()
            await second.start()
            assert len(second.peers()) == 1
        finally:
            await host.stop()

    async def test_worker_for_port_0_is_created_but_does_not_start(self, new_worker):
        worker = new_worker("localhost:0")
        with pytest.raises(ConfigError, match="can't connect to port 0"):
            await worker.start()
        with pytest.raises(ConfigError, match="can't connect to port 0"):
            await worker.__aenter__()

    @pytest.mark.parametrize("name", ["0.0.0.0", "[::]", "ipv4:127.0.0.1:50051,0.0.0.0", "192.0.2.1"])
    def test_host_beyond_loopback_needs_a_key(self, name, monkeypatch):
        with pytest.raises(ConfigError, match=r"^address=.* 'localhost:50051' .* set ZMQAGENTS_CLUSTER_KEY"):
            GrpcWorkerAgentRuntimeHost(f"{name}:50051")
        monkeypatch.setenv("ZMQAGENTS_CLUSTER_KEY", make_key())
        GrpcWorkerAgentRuntimeHost(f"{name}:50051")

    def test_host_without_a_key_warns_on_an_insecure_lan(self, monkeypatch, caplog):
        monkeypatch.setenv("ZMQAGENTS_INSECURE_LAN", "1")
        GrpcWorkerAgentRuntimeHost("0.0.0.0:50051")
        [warning] = warnings_in(caplog)
        assert warning.startswith("INSECURE")

    @pytest.mark.parametrize(
        "text",
        [
            *("", None, "localhost", ":0", "localhost:65536", "hub:1,hub:2", "unix:/run/host", "http://host:50051"),
            *("dns:", "dns:hub", "dns://hub:1", "dns://127.0.0.1:53/hub:1", "ipv4:127.0.0.1", "ipv6:::1"),
        ],
    )
    def test_invalid_address_names_its_argument(self, text):
        with pytest.raises(ConfigError, match=r"^host_address=.*: write HOST:PORT"):
            GrpcWorkerAgentRuntime(text)
        with pytest.raises(ConfigError, match=r"^address=.*: write HOST:PORT"):
            GrpcWorkerAgentRuntimeHost(text)

    async def test_taken_port_names_the_argument(self):
        with socket.create_server(("127.0.0.1", 0)) as taken:
            host = GrpcWorkerAgentRuntimeHost(f"localhost:{taken.getsockname()[1]}")
            with pytest.raises(ConfigError, match=r"can't listen at address='localhost:\d+': Address") as caught:
                host.start()
        assert "--bind" not in str(caught.value)

    def test_unknown_format_is_refused_as_in_autogen(self):
        with pytest.raises(ValueError, match="Unsupported payload serialization format: text/xml"):
            GrpcWorkerAgentRuntime("localhost:50051", payload_serialization_format="text/xml")

    def test_plain_runtime_points_here(self):
        with pytest.raises(ConfigError, match=r"from zmqagents\.drop_in import GrpcWorkerAgentRuntime"):
            ZmqAgentRuntime(host_address="localhost:50051")
