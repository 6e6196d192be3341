"""What a seed stands for: settings, stories and faults, as data that can be shrunk and saved as JSON.

Each seed enables only a few kinds of story and of fault, so that they don't mask each other (swarm testing). Every
default is the plainest choice: shrinking resets fields to their defaults, and a saved plan omits those.
"""

from __future__ import annotations

import random
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import fields, replace

SAVED = Path(__file__).with_name("plans")
ACTIVE_S = 8  # stories begin within this time, and faults within two seconds more
FIRST_CACHING_SEED = 1_011_000  # the plans of earlier seeds stay as they are
FIRST_ORDERED_SEED = 1_000
"""Three in four seeds from here on have ordered node ids. Tests and mutants rely on the runs of lower ones."""

BURST = "burst"
"""The story of the stateless policies. It is drawn apart from the others, since it needs several workers."""
BURST_SHARE = 0.4  # of the plans
BROKEN_SHARE = 0.5  # of those
SCALE_OUT_SHARE = 0.4  # of the plans without bursts
MOVE_STORIES = ("errands", "wanderer")
"""The stories of queues that move. They are added to a finished plan, since they need a worker to move to."""
MOVE_SHARE = 0.5  # of the plans without bursts
CARTS = "carts"
"""The story of states that are only in memory. It comes with a rift."""
RIFTS = ("rift", "rift_for_good")
"""A new worker and an old one can't reach each other, while all others reach both. It is added to a finished plan."""
RIFT_SHARE = 0.1  # of the seeds from FIRST_ORDERED_SEED on
RIFT_S = 130  # longer than the oracle lets a call take
DESPITE_RIFT = ("calls", "jobs", "reminders", "schedule", *MOVE_STORIES)
"""The other stories that finish although a rift never ends. In the rest, agents need each other."""
POOR_LINK = "poor_link"
"""A worker's link is slow, loses packets and pauses. It is added to a finished plan, and earns no waiver."""
POOR_LINK_SHARE = 0.1  # of the seeds from FIRST_ORDERED_SEED on
CALLER_ENDS = ("", "caller stops", "caller stops", "caller is killed", "caller vanishes")
STORIES = (
    *("calls", "jobs", "events", "reminders", "schedule", "letters"),
    *("saga", "repair", "month", "turns", "guide", "textbook", "revisions", BURST),
    *MOVE_STORIES,
    CARTS,
)
WORKFLOWS = {
    "guide": ("order", "billing", "call", "audit", "batch", "seat", "payroll"),
    "textbook": (
        "trip",
        "entity",
        "semaphore",
        "fanout",
        "window",
        "polling",
        "escalation",
        "subscription",
        "inventory",
        "mutex",
    ),
    "revisions": ("report", "checkout"),
}
"""The variants of the stories that need ``office.py``."""
VARIANTS = {
    "calls": ("", "", "idempotent"),
    "events": ("", "", "script stops", "script is killed"),
    "schedule": ("", "cron"),
    "letters": ("", "resumed", "event"),
}
SAGA_MOVES = (
    *("step", "gather", "race", "ranking", "ranking", "caught", "flaky", "exhausted", "parts", "parts"),
    *("signal", "prompt", "prompt", "approval", "contest", "timeout", "sleep", "timers"),
    *("child", "await", "fanout", "fanout", "call", "quote", "publish", "announce", "remind"),
)
TURN_MOVES = ("submit", "submit", "submit", "send", "ask", "approve", "decline", "stop", "cancel", "replace")
BURST_MOVES = (
    *("call", "call", "idempotent call", "worker's call", "later call", "delegation"),
    *("job", "job", "workflow", "reminder", "event", "event", "durable event"),
)
BROKEN_MOVES = ("call", "call", "idempotent call", "worker's call", "job")
POLICIES = (*["least_loaded"] * 7, "round_robin", "round_robin", "random", "local_first")

CRASHES = ("kill", "kill_all", "power_off", "freeze", "stop_then_kill")
"""A plan has at most two, counting that of a publisher, since docs/jobs.md makes a dead letter of a message that "has
crashed three processes". ``scenarios/poison.py`` covers the third."""
PERMANENT = ("store_lost_for_good", "isolate_for_good")
"""The other workers must suffice, so a plan has at most one."""
WORKER_PARTITIONS = ("isolate", "isolate_client", "split", "cut_pair", "cut_one_way")
LENDER_CRASHES = ("lender_killed", "lender_powered_off", "lender_frozen")
LENDER_PARTITIONS = ("lender_isolated", "lender_cut_off", "lender_unheard")
LENDER_FAULTS = (
    *LENDER_CRASHES,
    *LENDER_PARTITIONS,
    *("lender_stopped", "lender_reloaded", "lender_blocked", "lender_reset"),
)
"""Only ``with_lenders`` adds them."""
PARTITIONS = (*WORKER_PARTITIONS, *LENDER_PARTITIONS)
SERVER_FAULTS = ("store_lost", "store_lost_for_good", "store_lags", "failover")
"""They need a connection to the store apart from the cluster's, or a replica."""
FAULTS = (
    *CRASHES,
    *PERMANENT,
    *("stop", "deploy", "upgrade", "rollback", "scale_up", "block", "starve", "clock_step"),
    *WORKER_PARTITIONS,
    "reset",
    *("store_down", "store_lost", "store_hangs", "store_lags", "store_slow", "store_full", "failover"),
    *RIFTS,
    POOR_LINK,
)
STEP_END = "step end"
"""The aim that strikes between the end of a step's function and the write of its result."""
HAND_OVER = "hand-over"
"""The aim of a rift that begins while an agent's state is on its way."""
AIMS = (
    STEP_END,
    None,
    None,
    "",
    "",
    " running ",
    " succeeded ",
    " waiting ",
    " cancelled ",
    r"event .* starts=[2-9]|#.*runner=\w",
)


class _Data(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    pass


class Settings(_Data):
    workers: int = 2
    clients: int = 1
    engine: str = "server"
    """Or ``file``, which all processes open, or ``cluster``: they borrow it."""
    client_store: bool = False
    """Whether clients have the store too, as web servers often do."""
    store_ms: float = 3
    network_ms: float = 0.1
    lag_ms: float = 0.05
    drain_s: float = 10
    new_address: bool = False
    """Whether a worker restarts on another machine, as a pod does."""
    rebalance: bool = False
    idle_s: float | None = None
    limit: str | None = None
    keyed_slots: int = 3
    """The value of ``limit``."""
    movable: bool = False
    small_queues: bool = False
    """Whether a few jobs suffice for several pages and a backlog."""
    dormancy: bool = False
    """Whether a short journal suffices for a waiting job's handler to stay in memory."""
    cached_mailboxes: bool = False
    """Whether a few small signals suffice for a mailbox to be cached."""
    slots: int = 1
    """``per_process`` of the stateless types."""
    weighted: bool = False
    """Whether the slowest workers have a lower weight."""
    ordered_ids: bool = False
    """Whether node ids ascend with start times, as Python's do. Random ids come in any order."""
    lenders: int = 1
    """How many processes have the file, if the engine is ``cluster``. They share a machine."""
    lender_works: bool = False
    """Whether one of them is the first worker."""
    seeds: str = "all"
    """Or ``lenders``, or ``others``: only those have fixed ports."""

    @property
    def is_crowded(self):
        """Whether the plan is about a scale-out. Conversations then have the limit too, and another worker may join."""
        return self.keyed_slots < 3


class Story(_Data):
    """What one user does. ``stories/`` says what the fields mean for each kind."""

    kind: str
    id: str
    at_s: float = 0.2
    key: str = "a"
    count: int = 1
    gap_s: float = 0
    work_s: float = 0.05
    shared: bool = False
    """Whether its agent has no ``per_agent=1``."""
    flaky: bool = False
    roams: bool = False
    """Whether its requests go through each client in turn."""
    cancel_s: float | None = None
    variant: str = ""
    moves: tuple[str, ...] = ()
    has_broken_host: bool = False
    """Whether every handler of its burst fails in the first process of the fastest worker."""
    is_movable: bool = False
    drops_abandoned: bool = False
    """These two are options of the type that its errands go to."""


class Fault(_Data):
    kind: str
    at_s: float
    for_s: float = 12
    target: int = 0
    aim: str | None = None
    """A pattern for a write's line in the trace. The fault strikes its writer, before the response arrives."""


class Plan(_Data):
    seed: int
    stories: tuple[Story, ...]
    faults: tuple[Fault, ...] = ()
    settings: Settings = Settings()
    about: str = ""
    """For a saved plan: what it checks."""

    @classmethod
    def load(cls, path):
        return msgspec.json.decode(Path(path).read_bytes(), type=cls)

    def as_json(self):
        """With a line for each story and fault."""

        def text_of(value):
            if isinstance(value, tuple):
                return "[\n" + ",\n".join(f"    {text_of(one)}" for one in value) + "\n  ]"
            return msgspec.json.format(msgspec.json.encode(value), indent=0).decode()

        names = [
            name for name in ("about", "seed", "settings", "stories", "faults") if name in msgspec.to_builtins(self)
        ]
        return "{\n" + ",\n".join(f'  "{name}": {text_of(getattr(self, name))}' for name in names) + "\n}"


class Report(Struct):
    """What became of a plan."""

    violations: dict[str, str]
    """The first example for each rule that was broken."""
    waived: dict[str, int] = {}
    fingerprint: str = ""
    simulated_s: float = 0.0
    facts: dict[str, str] = {}
    """The results, states and effects that ``--compare`` looks at, by name."""
    trace: list[str] = []


# -- drawing -------------------------------------------------------------------------------------------------------


def plan_of(seed, stories=STORIES, faults=FAULTS):
    """The seed's plan, with some of these kinds."""
    rifts = [kind for kind in faults if kind in RIFTS]
    other_stories = [kind for kind in stories if kind != CARTS]
    other_faults = [kind for kind in faults if kind not in (*RIFTS, POOR_LINK)]
    plan = _plan_without_rift(seed, other_stories, other_faults) if other_stories else Plan(seed, ())
    draw = random.Random(f"rift {seed}")
    is_asked_for = not (other_stories and other_faults)
    if rifts and (is_asked_for or (seed >= FIRST_ORDERED_SEED and draw.random() < RIFT_SHARE)):
        plan = _with_rift(draw, plan, draw.choice(rifts))
    if CARTS in stories and (not other_stories or any(fault.kind in RIFTS for fault in plan.faults)):
        story = Story(CARTS, f"{CARTS}0", count=draw.choice([3, 6]), work_s=draw.choice([0, 0.5, 10]))
        plan = replace(plan, stories=(*plan.stories, story))
    draw = random.Random(f"poor link {seed}")
    if POOR_LINK in faults and (not other_faults or (seed >= FIRST_ORDERED_SEED and draw.random() < POOR_LINK_SHARE)):
        poor = Fault(POOR_LINK, round(draw.uniform(0, ACTIVE_S), 2), draw.choice([12, 35]), target=draw.randrange(12))
        plan = replace(plan, faults=tuple(sorted((poor, *plan.faults), key=lambda fault: fault.at_s)))
    return plan


def with_lenders(plan):
    """The plan with ``state="cluster"``. If it has faults, some more of them strike the lenders."""
    draw = random.Random(f"lenders {plan.seed}")
    faults = [fault for fault in plan.faults if fault.kind not in SERVER_FAULTS]
    if any("worker's call" in story.moves for story in plan.stories):
        # An isolated worker has no store either. Its job holds a slot until it can commit, and its own call waits.
        faults = [replace(one, kind="isolate", for_s=35) if one.kind == "isolate_for_good" else one for one in faults]
    kinds = draw.sample(LENDER_FAULTS, draw.randint(1, 3))
    for _ in range(draw.randint(2, 4) if plan.faults else 0):
        aim = draw.choice([one for one in AIMS if one != STEP_END])
        at_s = round(draw.uniform(0, ACTIVE_S + 2), 2)
        faults.append(Fault(draw.choice(kinds), at_s, draw.choice([0.3, 2, 4, 8, 12, 22]), draw.randrange(12), aim))
    # A lender that works counts its crashes, and no other worker could do without it for good.
    crashes = sum(fault.kind in (*CRASHES, *LENDER_CRASHES) for fault in faults)
    crashes += any(story.variant == "script is killed" for story in plan.stories)
    may_work = crashes <= 2 and not any(fault.kind in (*PERMANENT, *RIFTS) for fault in faults)
    settings = replace(
        plan.settings,
        engine="cluster",
        lenders=draw.choice([1, 1, 2]),
        lender_works=draw.random() < 0.6 and may_work,
        seeds=draw.choice(["all", "lenders", "lenders", "others"]),
    )
    return replace(plan, settings=settings, faults=tuple(sorted(faults, key=lambda fault: fault.at_s)))


def _with_rift(draw, plan, kind):
    rift = Fault(
        kind,
        at_s=round(draw.uniform(1, ACTIVE_S), 2),
        for_s=RIFT_S,
        target=draw.randrange(12),
        aim=draw.choice([None, HAND_OVER, HAND_OVER]),
    )
    stories, faults = plan.stories, plan.faults
    if kind == "rift_for_good":
        stories = tuple(story for story in stories if story.kind in DESPITE_RIFT)
        faults = tuple(fault for fault in faults if fault.kind not in PERMANENT)
    return replace(plan, stories=stories, faults=tuple(sorted((rift, *faults), key=lambda fault: fault.at_s)))


def _plan_without_rift(seed, stories, faults):
    draw = random.Random(seed)
    keyed = [kind for kind in stories if kind not in (BURST, *MOVE_STORIES)]
    story_kinds = draw.sample(keyed, min(draw.randint(1, 3), len(keyed)))
    fault_kinds = draw.sample(faults, min(draw.randint(1, 4), len(faults)))
    settings = replace(_settings(draw), ordered_ids=seed >= FIRST_ORDERED_SEED and seed % 4 != 0)
    settings = replace(settings, cached_mailboxes=seed >= FIRST_CACHING_SEED and seed % 3 != 0)
    if "failover" in fault_kinds:
        settings = replace(settings, engine="server")
    drawn = tuple(_story(draw, draw.choice(story_kinds), number) for number in range(draw.randint(4, 9)) if keyed)
    drawn_faults = _faults(draw, fault_kinds, drawn)
    plan = Plan(seed, drawn, drawn_faults, replace(settings, dormancy=draw.random() < 0.5))
    move_kinds = [kind for kind in stories if kind in MOVE_STORIES]
    has_bursts = BURST in stories and (not (keyed or move_kinds) or draw.random() < BURST_SHARE)
    if has_bursts:
        return _with_bursts(draw, plan)
    if "scale_up" in faults and (len(faults) == 1 or draw.random() < SCALE_OUT_SHARE):
        plan = _with_scale_out(draw, plan)
    if move_kinds and (not keyed or draw.random() < MOVE_SHARE):
        plan = _with_moves(draw, plan, draw.choice(move_kinds))
    return plan


def _with_moves(draw, plan, kind):
    """Add a story whose queues outlast the arrival of another worker, and that arrival."""
    story = Story(kind, f"{kind}0", at_s=round(draw.uniform(0, 2), 2))
    join_s = story.at_s + draw.uniform(0, 3)
    if kind == "wanderer":
        story = replace(story, count=draw.choice([8, 24]), work_s=0.3, variant=draw.choice(["", "", "calls"]))
    else:
        story = replace(
            story,
            key=draw.choice(["ab", "abcd", "abcdefghijkl"]),
            count=12,
            work_s=draw.choice([0.5, 1]),
            variant=draw.choice(CALLER_ENDS),
            is_movable=draw.random() < 0.5,
            drops_abandoned=draw.random() < 0.15,
        )
        join_s += draw.choice([0, 0, 5])  # after which even a vanished caller is known to be lost
    faults = sorted((Fault("scale_up", round(join_s, 2), for_s=0.3), *plan.faults), key=lambda fault: fault.at_s)
    return replace(plan, stories=(*plan.stories, story), faults=tuple(faults))


def _with_scale_out(draw, plan):
    """The stories begin together and compete for few slots. Then a worker joins, so that queued agents move."""
    has_own_keys = draw.random() < 0.7
    stories = tuple(
        replace(
            story,
            key=story.id if has_own_keys else story.key,
            at_s=round(story.at_s / 4, 2),
            count=min(story.count, 6),
            work_s=draw.choice([0.5, 2]),
        )
        for story in plan.stories
    )
    settings = replace(
        plan.settings,
        workers=min(plan.settings.workers, 2),
        limit="per_process",
        keyed_slots=draw.choice([1, 1, 1, 2]),
        movable=draw.random() < 0.6,
    )
    join = Fault("scale_up", at_s=round(draw.uniform(1, 3), 2), for_s=0.3)
    faults = sorted((join, *plan.faults), key=lambda fault: fault.at_s)
    return replace(plan, stories=stories, settings=settings, faults=tuple(faults))


def _with_bursts(draw, plan):
    """Two bursts take the place of two stories. Each begins shortly before a fault, which then finds queues.

    Some plans get a third, which is long enough for a broken host to pass its work on.
    """

    def burst(number):
        story = _story(draw, BURST, number)
        fault_s = draw.choice(plan.faults).at_s if plan.faults else story.at_s
        return replace(
            story,
            at_s=round(max(0, fault_s - draw.uniform(0, 2)), 2),
            key=draw.choice(["a", "ab", "abcdefg"]),
            count=draw.choice([6, 10, 14]),
            gap_s=draw.choice([0, 0, 0.05]),
            work_s=draw.choice([0.1, 0.5, 1, 2]),
            shared=draw.random() < 0.7,
            variant=draw.choice(POLICIES),
            moves=tuple(draw.choices(BURST_MOVES, k=draw.randint(1, 4))),
        )

    workers = max(plan.settings.workers, draw.choice([2, 2, 2, 2, 3, 4]))
    settings = replace(plan.settings, workers=workers, slots=draw.choice([1, 1, 2]), weighted=draw.random() < 0.25)
    stories = (*plan.stories[:-2], burst(0), burst(1))
    if draw.random() < BROKEN_SHARE:
        moves = tuple(draw.choices(BROKEN_MOVES, k=draw.randint(1, 3)))
        long = replace(burst(2), count=32, work_s=draw.choice([0.1, 0.3]), flaky=False, variant="", moves=moves)
        stories += (replace(long, has_broken_host=True),)
    return replace(plan, stories=stories, settings=settings)


def _settings(draw):
    return Settings(
        workers=draw.choice([1, 2, 2, 2, 3]),
        clients=draw.choice([1, 1, 2]),
        engine=draw.choice(["file", "server"]),
        client_store=draw.random() < 0.3,
        store_ms=draw.choice([0.5, 3, 20]),
        network_ms=draw.choice([0.1, 1, 10]),
        lag_ms=draw.choice([0.05, 0.05, 2]),
        drain_s=draw.choice([10, 10, 1]),
        new_address=draw.random() < 0.5,
        rebalance=draw.random() < 0.15,
        idle_s=draw.choice([None, None, None, 1]),
        limit=draw.choice([None] * 6 + ["per_process", "per_cluster"]),
        small_queues=draw.random() < 0.15,
    )


def _story(draw, kind, number):
    story = Story(
        kind,
        f"{kind}{number}",
        at_s=round(draw.uniform(0, ACTIVE_S), 2),
        key=draw.choice("abcd"),
        count=draw.choice([1, 3, 6]),
        gap_s=draw.choice([0, 0.2, 1]),
        work_s=draw.choice([0, 0.05, 0.5, 2]),
        shared=draw.random() < 0.3,
        flaky=draw.random() < 0.2,
        roams=draw.random() < 0.5,
        cancel_s=round(draw.uniform(0, 6), 2) if draw.random() < 0.25 else None,
    )
    match kind:
        case "jobs" if draw.random() < 0.15:  # a backlog
            return replace(story, count=20, gap_s=draw.choice([0, 0.2]), work_s=min(story.work_s, 0.5))
        case "saga" | "repair" | "month":
            moves = tuple(draw.choices(SAGA_MOVES, k=draw.randint(1, 4)))
            variants = [""] * 11 + ["receipts"] if kind == "month" else ["", "family"]
            return replace(story, moves=moves, variant=draw.choice(variants))
        case "guide" | "textbook" | "revisions":
            return replace(story, variant=draw.choice(WORKFLOWS[kind]), flaky=draw.random() < 0.4)
        case "turns":
            return replace(story, moves=tuple(draw.choices(TURN_MOVES, k=draw.randint(2, 5))))
    return replace(story, variant=draw.choice(VARIANTS[kind])) if kind in VARIANTS else story


def _faults(draw, kinds, stories):
    has_killed_script = any(story.variant == "script is killed" for story in stories)
    faults = []
    for _ in range(draw.randint(2, 6) if kinds else 0):
        fault = Fault(
            draw.choice(kinds),
            at_s=round(draw.uniform(0, ACTIVE_S + 2), 2),
            for_s=draw.choice([0.3, 2, 4, 8, 12, 12, 22, 35]),
            target=draw.randrange(12),
            aim=draw.choice(AIMS),
        )
        so_far = [one.kind for one in (*faults, fault)]
        crashes = has_killed_script + sum(kind in CRASHES for kind in so_far)
        if crashes <= 2 and sum(kind in PERMANENT for kind in so_far) <= 1:
            faults.append(fault)
    return tuple(sorted(faults, key=lambda fault: fault.at_s))


# -- shrinking -----------------------------------------------------------------------------------------------------


def simpler_plans(plan):
    """The plan with one thing less, or one thing plainer; the largest reductions first."""

    def with_item(part, number, *replacement):
        items = getattr(plan, part)
        return replace(plan, **{part: (*items[:number], *replacement, *items[number + 1 :])})

    for part in ("stories", "faults"):
        for number in range(len(getattr(plan, part))):
            yield with_item(part, number)
    for settings in _plainer(plan.settings):
        yield replace(plan, settings=settings)
    for number, story in enumerate(plan.stories):
        for simpler in (*_plainer(story), *_shorter(story)):
            yield with_item("stories", number, simpler)
    for number, fault in enumerate(plan.faults):
        for simpler in _plainer(fault):
            yield with_item("faults", number, simpler)


def _plainer(data):
    for field in fields(data):
        if not field.required and getattr(data, field.name) != field.default:
            yield replace(data, **{field.name: field.default})


def _shorter(story):
    if story.count > 2:
        yield replace(story, count=(story.count + 1) // 2)
    for index in range(len(story.moves)):
        yield replace(story, moves=story.moves[:index] + story.moves[index + 1 :])
