"""The part of ``tools/simulate`` that runs whole clusters."""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections import Counter

import msgspec

from tests.simulation.cluster.comparison import compare, simulator_of
from tests.simulation.cluster.mutants import CHANGES
from tests.simulation.cluster.plan import FAULTS, STORIES, Plan, plan_of, with_lenders
from tests.simulation.cluster.runner import ROOT, Simulator

EXAMPLE_CHARS = 200


def add_arguments(group):
    group.add_argument("--plan", type=_plan_in, metavar="FILE", help="run a saved plan instead of a seed")
    group.add_argument("--shrink", action="store_true", help="print the simplest plan that breaks the same rule")
    group.add_argument("--stories", type=_some_of(STORIES), default=STORIES, metavar="LIST", help=", ".join(STORIES))
    group.add_argument("--inject", type=_some_of(FAULTS), default=FAULTS, metavar="LIST", help=", ".join(FAULTS))
    group.add_argument("--lenders", action="store_true", help="use state='cluster', and add faults of its lenders")
    group.add_argument("--mutant", choices=CHANGES, metavar="NAME", help=f"plant a bug: {', '.join(CHANGES)}")
    group.add_argument(
        "--compare", type=_commit, metavar="COMMIT", help="also fail if results, states or effects differ there"
    )


def is_asked_for(options):
    """Whether any of those arguments was given."""
    is_focused = (options.stories, options.inject) != (STORIES, FAULTS)
    return bool(is_focused or options.lenders or options.plan or options.shrink or options.mutant or options.compare)


def _commit(name):
    command = ["git", "cat-file", "-e", f"{name}:zmqagents"]
    if subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode:
        raise argparse.ArgumentTypeError(f"{name} is no commit of this clone")
    return name


def _plan_in(path):
    try:
        return Plan.load(path)
    except (OSError, msgspec.DecodeError) as error:
        raise argparse.ArgumentTypeError(f"{path} is no plan: {error}") from None


def _some_of(known):
    def parse(text):
        names = tuple(filter(None, text.split(",")))
        if unknown := [name for name in names if name not in known]:
            raise argparse.ArgumentTypeError(f"{', '.join(unknown)}: choose from {', '.join(known)}")
        return names

    return parse


def run(options, seeds):
    """Returns the exit status."""
    plans = [options.plan] if options.plan else [plan_of(seed, options.stories, options.inject) for seed in seeds]
    if options.lenders:
        plans = list(map(with_lenders, plans))
    jobs = min(options.jobs, len(plans))
    with Simulator(jobs) as simulator:
        if options.shrink:
            return _shrink(simulator, plans[0], options.mutant)
        if options.compare:
            with simulator_of(options.compare, jobs) as baseline:
                return _compare(simulator, baseline, plans, options)
        if options.trace:
            report = simulator.run(plans[0], options.mutant, is_traced=True)
            print(plans[0].as_json(), *report.trace, sep="\n")
            return _summarize(plans, [report], options)
        return _summarize(plans, simulator.run_all(plans, options.mutant), options)


def _compare(simulator, baseline, plans, options):
    if options.trace:
        print(f"== {options.compare} ==", *baseline.run(plans[0], is_traced=True).trace, sep="\n")
        print("== the working tree ==", *simulator.run(plans[0], options.mutant, is_traced=True).trace, sep="\n")
    reports = simulator.map(lambda plan: compare(simulator, baseline, plan, options.mutant), plans)
    return _summarize(plans, reports, options)


def _shrink(simulator, plan, mutant):
    """Only the plan goes to the standard output, so that it can be saved."""
    violations = simulator.run(plan, mutant).violations
    if not violations:
        print(f"seed {plan.seed} breaks no rule: there is nothing to shrink", file=sys.stderr)
        return 0
    rule = next(iter(violations))
    print(f"shrinking seed {plan.seed}: {rule}", file=sys.stderr)
    print(simulator.shrink(plan, rule, mutant).as_json())
    return 1


def _summarize(plans, reports, options):
    """A line for each broken rule as it is found, and a closing line."""
    failed, waived, simulated_s, started_s = [], Counter(), 0.0, time.monotonic()
    for number, (plan, report) in enumerate(zip(plans, reports, strict=True), 1):
        _show_progress("")
        for rule, example in report.violations.items():
            print(f"seed {plan.seed}: {rule}: {example:.{EXAMPLE_CHARS}}", flush=True)
        if options.fingerprints or options.trace:
            print(f"seed {plan.seed} has the fingerprint {report.fingerprint}", flush=True)
        failed += [plan.seed] * bool(report.violations)
        waived.update(report.waived.keys())
        simulated_s += report.simulated_s
        _show_progress(f"{number:,} of {len(plans):,} runs, {len(failed):,} failed")
    _show_progress("")
    verdict = f"{len(failed):,} FAILED" if failed else "none failed"
    if failed and not options.trace:
        verdict += f"; see one with {_arguments_for(failed[0], options)}--trace"
        verdict += "" if options.compare else ", or --shrink"
    took = f"{simulated_s:,.0f} simulated seconds in {time.monotonic() - started_s:,.0f} s"
    print(f"{len(plans):,} runs, {took}, {waived.total():,} waivers used: {verdict}")
    return 1 if failed else 0


def _arguments_for(seed, options):
    """Those that repeat a run; each ends with a space."""
    given = {
        "--seed": None if options.plan else str(seed),
        "--stories": None if options.stories == STORIES else ",".join(options.stories),
        "--inject": None if options.inject == FAULTS else ",".join(options.inject) or "''",
        "--mutant": options.mutant,
        "--compare": options.compare,
    }
    arguments = "".join(f"{name} {value} " for name, value in given.items() if value is not None)
    return f"{arguments}--lenders " if options.lenders else arguments


def _show_progress(text):
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)
