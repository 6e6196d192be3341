"""The command line of ``tools/chaos``: runs the bank or the pipeline under faults, and reports the audit."""

from __future__ import annotations

import argparse
import asyncio
import os
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from tests.support.mistakes import OF_DESIGN
from tools.chaos_program.audit import Findings, audit
from tools.chaos_program.journal import read
from tools.chaos_program.pipeline.network import CLIENT, WORKER_HOSTS, host_in
from tools.chaos_program.plan import BRANCHES, NEEDS_HOSTS, TELLERS, Fault, Kind, make_plan
from tools.chaos_program.site import ChaosError, Site, make_lab
from tools.chaos_program.soak.settings import shorten_lifetimes
from tools.netlab_program.lab import Lab, remove
from tools.netlab_program.shell import NetlabError

REST_S = 90.0  # for calls that are under way when the faults end: whatever takes longer hangs
SHOWN = 12  # broken promises that are printed
STATUS_INTERRUPTED = 130
STOPS = "job-blocked", "turn-replay-differs"  # only the log shows a stop that a later replay has ended
EXAMPLES = """examples:
  tools/chaos                          one minute with all faults
  tools/chaos --gentle                 only with faults that may cost nothing: no call, no state, no event
  tools/chaos --seconds 600 --seed 7   ten minutes with another plan
  tools/chaos --faults kill,term       with these faults only
  tools/chaos --plan                   print the plan of faults, and do nothing
  tools/chaos --pipeline redis         durable work under crashes: every item must have one effect in each stage
  tools/chaos --pipeline sqlite --mode deploy

modes of the pipeline:
  crashes   SIGKILL, SIGTERM and store outages
  partial   workers cut off from the store or their peers, blocked loops, clock skew, a full or stopped store
  deploy    to a release with other classes and states, back from halfway, and forward again
  backlog   one agent's thousands of jobs must run in order through kills and rolling restarts
  sagas     as crashes, but with orders that must be either shipped or refunded, once, also if they are cancelled
  csharp    a bank of C# DurableAgents: hosts and sidecars are killed and frozen, and the store stops (needs dotnet)
  soak      ever-new users, clients and restarts: memory and the store must not grow (after 12 s of warm-up)
  day       users chat over HTTP with photos, approvals, reloads, Stop and Retry, while a model fails one call in ten

exit status: 0 if every guarantee held, 1 if one did not, 2 for wrong arguments, 130 after Ctrl-C
"""


def kinds_in(text: str) -> frozenset[Kind]:
    """The faults of ``kill,term``."""
    try:
        return frozenset(Kind(name) for name in text.split(","))
    except ValueError:
        names = ", ".join(kind.value for kind in Kind)
        raise argparse.ArgumentTypeError(f"{text!r}: write some of {names}, separated by commas") from None


def make_parser() -> argparse.ArgumentParser:
    """The command line."""
    parser = argparse.ArgumentParser(
        prog="tools/chaos",
        description="A bank over separate processes: accounts are agents that call each other and are called\n"
        "back, a ledger hears of each booking. Processes are killed, stopped, frozen, held up and cut\n"
        "off at random; the truth is kept in files, and an audit compares the two. The same seed gives\n"
        "the same plan of faults.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seconds", type=float, default=60.0, help="how long faults happen (default: 60)")
    parser.add_argument("--seed", type=int, default=0, help="of the plan and the work (default: 0)")
    parser.add_argument("--faults", type=kinds_in, default=frozenset(Kind), metavar="LIST", help="default: all")
    parser.add_argument("--gentle", action="store_true", help="only faults that may cost nothing")
    parser.add_argument("--plan", action="store_true", help="print the plan, and do nothing")
    parser.add_argument("--keep", action="store_true", help="keep the journals also if all is well")
    engines = "sqlite", "redis", "postgresql"
    parser.add_argument("--pipeline", choices=engines, help="run the pipeline on this store, instead of the bank")
    modes = "crashes", "partial", "deploy", "backlog", "sagas", "csharp", "soak", "day"
    parser.add_argument("--mode", choices=modes, default=modes[0], help="of the pipeline (default: crashes)")
    parser.add_argument("--bank", type=Path, metavar="DLL", help="for the mode csharp: a build of Bank.csproj to reuse")
    return parser


async def run(site: Site, plan: list[Fault], seconds: float, seed: int) -> None:
    """Work under faults, then rest and leave. Raises ChaosError, and what a process that ended by itself has said."""
    tellers = (site.start_teller(f"teller-{number}", seed) for number in (1, 2))
    await asyncio.gather(*map(site.start_branch, BRANCHES), *tellers)
    begun_s = time.monotonic()
    progress = asyncio.create_task(_show_progress(begun_s, seconds))
    faults = [asyncio.create_task(_at(site, fault, begun_s)) for fault in plan]
    try:
        await asyncio.gather(asyncio.sleep(seconds), *faults)
    finally:
        for task in (progress, *faults):
            task.cancel()
        await asyncio.gather(progress, *faults, return_exceptions=True)
    for teller in site.tellers:
        await teller.tell("rest")
    for teller in site.tellers:
        await teller.report("rested", REST_S)
    for program in site.branches.values():
        await site.dismiss(program)


async def _at(site: Site, fault: Fault, begun_s: float) -> None:
    await asyncio.sleep(begun_s + fault.at_s - time.monotonic())
    await site.befall(fault)


async def _show_progress(begun_s: float, seconds: float) -> None:
    while sys.stderr.isatty():
        print(f"\r{time.monotonic() - begun_s:.0f} of {seconds:.0f} s ", end="", file=sys.stderr, flush=True)
        await asyncio.sleep(1.0)


def show(findings: Findings) -> None:
    """The sum of it."""
    print(f"{findings.bookings:,} bookings; {findings.events:,} events, heard {findings.heard:,} times")
    print(f"{findings.outcomes.total():,} calls, the slowest took {findings.slowest_s:.1f} s:")
    for outcome, count in findings.outcomes.most_common():
        print(f"  {count:8,}  {outcome}")
    if findings.late:
        print(f"{findings.late} faults were ended late, as the machine is busy: what that may cost is excused")
    for text in findings.broken[:SHOWN]:
        print(f"BROKEN: {text}")
    if len(findings.broken) > SHOWN:
        print(f"... and {len(findings.broken) - SHOWN} more")


def _cancel_on_signals() -> None:
    task = asyncio.current_task()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, lambda: task and task.cancel())


async def conduct_pipeline(options: argparse.Namespace, lab: Lab | None, folder: Path) -> int:
    """As ``conduct``, for the pipeline."""
    from tools.chaos_program.csharp.conductor import BadDay, BankConductor  # noqa: PLC0415 - needs database drivers
    from tools.chaos_program.pipeline import conductor, modes, stores, worker  # noqa: PLC0415 - likewise
    from tools.chaos_program.sagas.conductor import SagaConductor, Sagas  # noqa: PLC0415 - likewise

    _cancel_on_signals()
    worker.log_to(folder / "client.log")
    status = 0
    async with stores.new_store(options.pipeline, folder, may_fill=options.mode == "partial") as store:
        run: conductor.Conductor
        if options.mode == "csharp":
            run = BankConductor(folder, store, options.bank)
        elif options.mode == "sagas":
            run = SagaConductor(folder, store, lab)
        else:
            run = conductor.Conductor(folder, store, lab)
        mode = {**modes.MODES, "sagas": Sagas, "csharp": BadDay}[options.mode]
        try:
            async with run.running():
                await mode(run, options.seed, options.seconds).run()
        except ChaosError as error:
            print(f"BROKEN: {error}")
            status = 1
    for mistake in mistakes_in(_logs_in(folder)):
        print(f"BROKEN: {mistake}")
        status = 1
    faults = ", ".join(f"{count} {name}" for name, count in sorted(run.faults.items()))
    print(f"{run.summary()}; {faults}; work finished within {run.slowest_recovery_s:.0f} s of the last fault")
    if status or options.keep:
        print(f"logs are in {folder}")
    else:
        shutil.rmtree(folder)
    return status


async def conduct_soak(options: argparse.Namespace, folder: Path) -> int:
    """As ``conduct``, for the soak."""
    shorten_lifetimes()
    from tools.chaos_program.pipeline import stores, worker  # noqa: PLC0415 - after shorten_lifetimes
    from tools.chaos_program.soak.conductor import Soak  # noqa: PLC0415 - likewise

    _cancel_on_signals()
    worker.log_to(folder / "client.log")
    async with stores.new_store(options.pipeline, folder, may_fill=False) as store:
        soak = Soak(folder, store.url, options.seconds)
        try:
            growths = await soak.run()
            problems = [f"{one.name} has grown" for one in growths if one.is_excessive]
            print(f"{'mean of':24} {'2nd third':>12} {'last third':>12}", *growths, sep="\n")
        except ChaosError as error:
            problems = [str(error)]
    print(", ".join(f"{count:,} {name}" for name, count in soak.counts.items()))
    return _conclude(problems, options, folder)


async def conduct_day(options: argparse.Namespace, folder: Path) -> int:
    """As ``conduct``, for the day of hosted agents."""
    from tools.chaos_program.day.conductor import Day  # noqa: PLC0415 - needs the frameworks and database drivers
    from tools.chaos_program.pipeline import stores, worker  # noqa: PLC0415 - likewise

    _cancel_on_signals()
    worker.log_to(folder / "client.log")
    async with stores.new_store(options.pipeline, folder, may_fill=False) as store:
        day = Day(folder, store.url, options.seed, options.seconds)
        problems = await day.run()
    print(day.summary())
    return _conclude(problems, options, folder)


def mistakes_in(logs: Iterable[str]) -> list[str]:
    """Return the first line of each warning that blames the program. These programs are correct, so it is false."""
    found: dict[str, str] = {}
    for log in logs:
        for name in (*OF_DESIGN, *STOPS):
            mark = f"[{name}]"  # as ``log_with_names`` writes it
            if name not in found and mark in log:
                found[name] = next(line for line in log.splitlines() if mark in line)
    return [f"a correct program was warned: {line}" for line in found.values()]


def _logs_in(folder: Path) -> Iterable[str]:
    return (path.read_text(encoding="utf-8", errors="replace") for path in sorted(folder.glob("*.log")))


def _conclude(problems: list[str], options: argparse.Namespace, folder: Path) -> int:
    problems = [*problems, *mistakes_in(_logs_in(folder))]
    for problem in problems[:SHOWN]:
        print(f"BROKEN: {problem}")
    if len(problems) > SHOWN:
        print(f"... and {len(problems) - SHOWN} more")
    if problems or options.keep:
        print(f"logs are in {folder}")
    else:
        shutil.rmtree(folder)
    return 1 if problems else 0


async def conduct(options: argparse.Namespace, plan: list[Fault], lab: Lab | None, folder: Path) -> int:
    """One run with its audit; the exit status. A signal cancels it."""
    _cancel_on_signals()
    print(f"{len(plan)} faults in {options.seconds:g} s, seed {options.seed}", flush=True)
    site = Site(folder, f"chaos-{secrets.token_hex(6)}", lab)
    trouble = ""
    try:
        await run(site, plan, options.seconds, options.seed)
    except (ChaosError, AssertionError) as error:
        trouble = f"BROKEN: {error}"
    finally:
        await site.end()
    findings = audit(list(read(folder)))
    show(findings)
    if trouble:
        print(trouble)
    mistakes = mistakes_in(site.complaints().values())
    for mistake in mistakes:
        print(f"BROKEN: {mistake}")
    is_broken = bool(trouble or mistakes or findings.broken)
    if is_broken or options.keep:
        for name, text in site.complaints().items():
            (folder / f"{name}.log").write_text(text, encoding="utf-8")
        print(f"journals and logs are in {folder}")
    else:
        shutil.rmtree(folder)
    return int(is_broken)


def main(arguments: Sequence[str] | None = None) -> int:
    """The exit status."""
    options = make_parser().parse_args(arguments)
    os.environ.pop("PYTHONHASHSEED", None)  # each process must get its own
    lab, kinds = None, options.faults
    if not options.plan and (options.mode == "partial" if options.pipeline else kinds & NEEDS_HOSTS):
        try:
            lab = make_lab([*WORKER_HOSTS, CLIENT] if options.pipeline else [*BRANCHES, TELLERS])
        except NetlabError as error:
            print(f"no cuts and resets, as no network can be made here: {error}")
            kinds -= NEEDS_HOSTS
    plan = make_plan(options.seed, options.seconds, kinds, gentle=options.gentle)
    if options.plan:
        print(*plan, sep="\n")
        return 0
    folder = Path(tempfile.mkdtemp(prefix="zmqagents-chaos-"))
    try:
        if not options.pipeline:
            return asyncio.run(conduct(options, plan, lab, folder))
        if options.mode == "soak":
            return asyncio.run(conduct_soak(options, folder))
        if options.mode == "day":
            return asyncio.run(conduct_day(options, folder))
        with host_in(lab, CLIENT).entered():
            return asyncio.run(conduct_pipeline(options, lab, folder))
    except asyncio.CancelledError:
        shutil.rmtree(folder)
        print("\nInterrupted; every process has ended.", file=sys.stderr)
        return STATUS_INTERRUPTED
    finally:
        if lab is not None:
            remove(lab.label, grace_s=0.0)


if __name__ == "__main__":
    sys.exit(main())
