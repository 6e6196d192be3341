"""The verdicts of the check of stored jobs, compared with what a worker with the new code then does."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from dataclasses import make_dataclass
from itertools import count

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler, rpc

from zmqagents import Retry, concurrency, durable_sleep, patched, step, wait_for_job, wait_for_signal
from zmqagents.conversations.hosting.agent import ConversationAgent
from zmqagents.runtime.job_check.checker import JobChecker
from zmqagents.runtime.job_check.isolation import IsolatedRuntime
from zmqagents.state import open_store
from zmqagents.testing import AgentCluster

pytestmark = pytest.mark.filterwarnings("ignore::zmqagents.testing.ReplayWarning")

Order = make_dataclass("Order", [("item", str)])
SHOP, MAILER = AgentId("shop", "ann"), AgentId("mailer", "ann")
HOUR_S = 3_600
effects = []


def work(value=None):
    effects.append(value)
    return value


def fail():
    raise ConnectionError(work("no courier"))


class Mailer(RoutedAgent):
    @message_handler
    async def on_text(self, message: str, ctx: MessageContext) -> None:
        work(message)


def shop(code, message_class=Order):
    """Return a class whose handler runs ``code``, and then waits."""

    class Shop(RoutedAgent):
        sold = 0

        @rpc
        async def on_order(self, message: message_class, ctx: MessageContext) -> None:
            if await code(self) != "return":
                await wait_for_signal("packed")
                work("after the wait")

        async def save_state(self):
            return {"sold": self.sold}

        async def load_state(self, state):
            self.sold = state["sold"]

    return Shop


async def host(runtime, cls, agent_type="shop"):
    await runtime.register_factory(agent_type, lambda: cls("Sells tea"), expected_class=cls)
    await Mailer.register(runtime, "mailer", lambda: Mailer("Sends mail"))
    await runtime.add_subscription(TypeSubscription("news", "mailer"))


class Scene:
    """A worker whose code can be replaced, and the check of its store."""

    def __init__(self, cluster, worker, folder):
        self.cluster, self.worker, self.code = cluster, worker, None
        self._copies = (f"sqlite://{folder}/copy{number}.db?synchronous=normal" for number in count())

    async def start(self, code, jobs=1):
        self.code = code
        cls = shop(lambda agent: self.code(agent))  # noqa: PLW0108 - the code changes
        await cls.register(self.worker, "shop", lambda: cls("Sells tea"))
        await Mailer.register(self.worker, "mailer", lambda: Mailer("Sends mail"))
        await self.worker.add_subscription(TypeSubscription("news", "mailer"))
        for _ in range(jobs):
            self.job = await self.worker.submit(Order("tea"), SHOP, retry=Retry(attempts=2, backoff_s=HOUR_S))
        await self.cluster.advance(0)

    async def deploy(self, code):
        """Let the job go on with this code, and return whether it is blocked then."""
        self.code = code
        if (await self.job.status()).state != "waiting":
            await self.replay_if_blocked()
        await self.job.signal("packed")
        await self.cluster.advance(4 * HOUR_S)
        return await self.is_blocked()

    async def replay_if_blocked(self):
        if await self.is_blocked():
            await self.job.resume()

    async def is_blocked(self):
        return ((await self.job.status()).last_error or "").startswith("blocked:")

    async def check(self, cls, agent_type="shop"):
        """Return the groups of a check, which must have no effect."""
        before = list(effects), await self.job.status()
        source, runtime = open_store(self.cluster.store), IsolatedRuntime(open_store(next(self._copies)))
        checker = JobChecker(source, runtime, await runtime.isolate(), 30, conversation_class=ConversationAgent)
        try:
            await host(runtime, cls, agent_type)
            await checker.run("shop/", bool)
        finally:
            await runtime.close()
            await source.close()
        assert checker.counts.total() > 0
        assert (effects, await self.job.status()) == before
        return list(checker.groups.values())

    async def verdict(self, code):
        return " ".join(f"{group.level}:{group.kind}" for group in await self.check(shop(code)))


@pytest.fixture
async def scene(tmp_path):
    effects.clear()
    async with AgentCluster() as cluster, cluster.runtime(state=cluster.store) as worker:
        yield Scene(cluster, worker, tmp_path)


# -- pieces of handlers --------------------------------------------------------------------------------------------


def do(*pieces):
    """Return code that runs the pieces in order. A string is a step, as "name" or "name argument"."""

    async def code(agent):
        result = None
        for piece in pieces:
            result = await (run(*piece.split())(agent) if isinstance(piece, str) else piece(agent))
        return result

    return code


def run(name, argument=None, **options):
    return lambda agent: step.options(**options)(name, work, argument)


def together(*pieces):
    return lambda agent: asyncio.gather(*(do(piece)(agent) for piece in pieces))


def call(text):
    return lambda agent: agent.send_message(text, MAILER)


def publish(text):
    return lambda agent: agent.publish_message(text, TopicId("news", "ann"))


def moved(text):
    return lambda agent: step.options(compare=False)("announce", publish(text), agent)


def remind(text, **timing):
    return lambda agent: agent.runtime.remind(MAILER, text, **timing)


def submit(text):
    return lambda agent: agent.runtime.submit(text, MAILER, in_s=HOUR_S)


def sleep(name, duration_s):
    return lambda agent: durable_sleep(name, duration_s)


def guarded(new, old, replaces=()):
    async def code(agent):
        await do(new if await patched("billing", replaces=replaces) else old)(agent)

    return code


def timed(piece):
    async def code(agent):
        async with asyncio.timeout(24 * HOUR_S):
            await piece(agent)

    return code


def ship(agent):
    return step("ship", fail)


async def try_to_ship(agent):
    with suppress(ConnectionError):
        await ship(agent)


def refunding(*, reraises):
    async def code(agent):
        try:
            await ship(agent)
        except ConnectionError:
            await step("refund", work)
            if reraises:
                raise

    return code


async def unlocking(agent):
    await do(call("lock"), "a")(agent)
    try:
        await ship(agent)
    finally:
        await call("unlock")(agent)


async def await_child(agent):
    await wait_for_job(await submit("a")(agent))


async def give_up(agent):
    return "return"


async def crash(agent):
    raise KeyError("id")


async def fail_outside_steps(agent):
    fail()


def tally(agent):
    return step("tally", lambda: defaultdict(lambda: 1))


async def sell(agent):
    agent.sold += 1


def sell_in_step(agent):
    return step("sell", sell, agent)


# -- the check and a worker agree ----------------------------------------------------------------------------------

DEPLOYS = {
    "unchanged": (do("a", call("x"), publish("x"), remind("x", in_s=HOUR_S), submit("x"), try_to_ship, "b"), None, ""),
    "changed arguments": (do("a kindly"), do("a briefly"), "error:arguments"),
    "changed arguments, not compared": (do("a kindly"), run("a", "briefly", compare=False), ""),
    "shifted items": (do("send a", "send b"), do("send b"), "error:path"),
    "renamed step": (do("a", "b"), do("a", "c"), "error:path"),
    "removed step": (do("a", "b"), do("b"), "error:path"),
    "added step": (do("a"), do("x", "a"), "error:path"),
    "added step before the wait": (do("a"), do("a", "x"), "error:path"),
    "step marked as added": (do("a"), do(run("x", added=True), "a"), "note:added_step"),
    "added step removed again": (do(run("x", added=True), "a"), do("a"), ""),
    "added step with other arguments": (run("x", 1, added=True), run("x", 2, added=True), "error:arguments"),
    "renamed step before an added one": (do("a"), do("b", run("x", added=True)), "error:path"),
    "reordered steps": (do("a", "b"), do("b", "a"), ""),
    "renamed wait": (sleep("trial", HOUR_S), sleep("grace", HOUR_S), "error:path"),
    "removed sleep": (do(sleep("pause", 0), "a"), do("a"), ""),
    "changed call": (call("a"), call("b"), "error:message"),
    "added call": (do("a"), do(call("a"), "a"), "error:path"),
    "removed call": (do(call("a"), "a"), do("a"), "error:path"),
    "changed submit": (submit("a"), submit("b"), "error:message"),
    "added submit": (do("a"), do("a", submit("a")), "error:path"),
    "reordered submits": (do(submit("a"), submit("b")), do(submit("b"), submit("a")), ""),
    "awaited child": (await_child, None, ""),
    "added event": (do("a"), do(publish("a"), "a"), ""),
    "changed event": (do(publish("a"), "a"), do(publish("b"), "a"), "error:message"),
    "moved event": (do(publish("a"), "a"), do(moved("b"), "a"), ""),
    "added reminder": (do("a"), do(remind("a", in_s=HOUR_S), "a"), "error:path"),
    "added periodic reminder": (do("a"), do(remind("a", every_s=24 * HOUR_S), "a"), ""),
    "patch": (do("charge"), guarded("pay", "charge", ["charge"]), ""),
    "deleted guard": (guarded("pay", "charge", ["charge"]), do("pay"), ""),
    "rollback": (guarded("pay", "charge"), do("charge"), "error:path"),
    "rollback of a replaced step": (guarded("pay", "charge", ["charge"]), do("charge"), "error:patch"),
    "rollback after a failed step": (guarded(ship, "charge", ["charge"]), do("charge"), "error:patch"),
    "early return": (do("a", "b"), do("a", give_up), "error:path"),
    "exception": (do("a", "b"), do("a", crash), "error:raises"),
    "change in a step": (sell_in_step, None, ""),
    "change outside steps": (do("a"), do(sell, "a"), "error:change_repeated"),
    "timeout around the open wait": (sleep("trial", HOUR_S), timed(sleep("trial", HOUR_S)), "note:timeout"),
    "concurrent": (together("a", do("b", "c"), call("x")), None, ""),
    "concurrent, reordered": (together("send a", "send b"), together("send b", "send a"), ""),
    "concurrent, changed arguments": (together("a 1", "b"), together("a 2", "b"), "error:arguments"),
    "concurrent, renamed": (together("a", do("b", "c")), together("x", do("b", "c")), "error:path"),
    "retried": (do("a", ship), do("a", "ship"), ""),
    "retried, failed step renamed": (do("a", ship), do("a", "send"), ""),
    "retried, finished step renamed": (do("a", ship), do("b", ship), "error:path"),
    "retried after the last step": (do("a", fail_outside_steps), None, ""),
    "retried after the last step and a call": (do("a", call("x"), fail_outside_steps), None, ""),
    "retried, last result not stored whole": (do(tally, fail_outside_steps), None, "error:result"),
    "retried, changed submit": (do("a", submit("a"), ship), do("a", submit("b"), ship), "error:message"),
    "retried after an unlock": (unlocking, None, "error:undone"),
    "blocked after a refund": (refunding(reraises=True), None, "error:compensation"),
    "freed after a refund": (refunding(reraises=True), refunding(reraises=False), "note:freed"),
    "blocked under a timeout": (timed(await_child), None, "error:timeout"),
    "freed from a timeout": (timed(await_child), await_child, "note:freed"),
}


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new", "verdict"), DEPLOYS.values(), ids=list(DEPLOYS))
async def test_check_reports_the_jobs_that_a_worker_blocks(scene, old, new, verdict):
    await scene.start(old)
    assert await scene.verdict(new or old) == verdict
    assert await scene.deploy(new or old) == verdict.startswith("error")


@pytest.fixture
async def blocked(scene):
    await scene.start(do("a kindly", "b"))
    assert await scene.deploy(do("a briefly", "b"))
    return scene


@pytest.mark.parametrize(
    ("new", "verdict"), [(do("a kindly", "b"), "note:freed"), (do("a kindly", "c"), "error:path")], ids=["yes", "no"]
)
async def test_check_tells_whether_a_blocked_job_would_continue(blocked, new, verdict):
    assert await blocked.verdict(new) == verdict
    assert await blocked.deploy(new) == verdict.startswith("error")


async def test_job_that_stays_blocked_is_told_from_one_that_would_stop(blocked):
    blocked.code = do("a kindly", "b")
    await blocked.worker.submit(Order("tea"), SHOP)
    await blocked.cluster.advance(0)
    groups = await blocked.check(shop(do("a briefly", "b")))
    assert sorted(group.text.startswith("the job is blocked already") for group in groups) == [False, True]


@pytest.mark.parametrize(
    ("changed", "new", "verdict"),
    [
        ("keep", do("a briefly", "c"), ""),
        ("run", do("a briefly", "c"), ""),
        ("keep", do("a briefly", "x", "b"), "error:added"),
    ],
    ids=["keep", "run", "keep an added step"],
)
async def test_check_applies_a_pending_decision(blocked, changed, new, verdict):
    await blocked.worker.close()
    async with blocked.cluster.runtime(state=blocked.cluster.store) as operator:
        blocked.job = operator.job(SHOP, blocked.job.id)
        await blocked.job.resume(changed=changed)
        assert await blocked.verdict(new) == verdict
        await host(operator, shop(new))
        await blocked.cluster.advance(0)
        assert await blocked.is_blocked() == bool(verdict)


async def test_cancelled_job_passes(scene):
    await scene.start(do("a"))
    await scene.worker.close()
    async with scene.cluster.runtime(state=scene.cluster.store) as operator:
        scene.job = operator.job(SHOP, scene.job.id)
        await scene.job.cancel()
        assert await scene.verdict(do("b")) == ""
        await host(operator, shop(do("b")))
        await scene.cluster.advance(0)
        assert (await scene.job.status()).state == "cancelled"


# -- what the check can't know -------------------------------------------------------------------------------------


async def score(agent):
    return (await step.options(added=True)("fraud", work, {"score": 1}))["score"]


async def charge_with_tax(agent):
    await step("a", work, await step.options(added=True)("tax", work, "1"))


async def poll(agent):
    while not await step.options(added=True)("ready", work, "yes"):
        pass


@pytest.mark.parametrize("new", [do(score, "a 1"), charge_with_tax, do(poll, "a 1")], ids=["read", "passed", "polled"])
async def test_code_is_not_blamed_for_the_missing_result_of_an_added_step(scene, new):
    await scene.start(do("a 1"))
    assert await scene.verdict(new) == "unchecked:added_step"
    assert not await scene.deploy(new)


async def test_result_of_a_child_is_not_awaited(scene):
    async def await_result(agent):
        await (await submit("a")(agent)).result()

    await scene.start(do(submit("a"), "a"))
    assert await scene.verdict(do(await_result, "a")) == "unchecked:unreached"


async def test_steps_inside_an_unfinished_step_are_not_checked(scene):
    code = do(lambda agent: step("outer", do("a", ship), agent))
    await scene.start(code)
    assert await scene.verdict(code) == "unchecked:inner_steps"


# -- findings ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cls", "agent_type", "expected"),
    [
        (shop(do("pay")), "shop", [("error", "path", 3)]),
        (concurrency(per_minute=1, per_agent=1)(shop(do("charge"))), "shop", []),
        (shop(do(), int), "shop", [("error", "no_handler", 3)]),
        (shop(do(), make_dataclass("Order", [("item", str), ("count", int)])), "shop", [("error", "unreadable", 3)]),
        (shop(do()), "other", [("unchecked", "not_hosted", 3)]),
        (ConversationAgent, "shop", [("unchecked", "turn", 3)]),
    ],
    ids=["renamed step", "rate limit", "removed handler", "new required field", "unregistered type", "turn"],
)
async def test_equal_findings_form_one_group(scene, cls, agent_type, expected):
    await scene.start(do("charge"), jobs=3)
    assert [(one.level, one.kind, one.count) for one in await scene.check(cls, agent_type)] == expected


@pytest.mark.parametrize(
    ("old", "is_rollback"),
    [(guarded("pay", "charge", ["charge"]), True), (guarded("pay", "charge"), True), (do("pay"), False)],
    ids=["replaced step", "patch", "no patch"],
)
async def test_rollback_is_recognized(scene, old, is_rollback):
    await scene.start(old)
    [group] = await scene.check(shop(do("charge")))
    assert (group.is_rollback, "the patch 'billing'" in group.text) == (is_rollback, is_rollback)
