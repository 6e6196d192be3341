"""``zmqagents doctor``: finds what would keep a process with these settings from working, and says what to do."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence

import typer

from zmqagents._secrets import masked
from zmqagents._text import printable
from zmqagents.cli.checks import cluster as cluster_checks
from zmqagents.cli.checks import host, key, network
from zmqagents.cli.checks.findings import Finding, Severity, fail, ok
from zmqagents.cli.checks.frameworks import check_framework, select_frameworks
from zmqagents.cli.checks.seeds import check_seeds
from zmqagents.cli.output import print_json, print_note, print_table
from zmqagents.cli.session import FAILED
from zmqagents.cli.target import Target
from zmqagents.config import RuntimeConfig
from zmqagents.discovery.interfaces import NetworkInterface, choose, list_adapters, multicast_error
from zmqagents.errors import ConfigError

SETTINGS = "settings"


async def diagnose(target: Target, *, wait_s: float, as_json: bool, frameworks: str | None = None) -> None:
    """Run all checks and print their findings. Raises typer.Exit(1) if one fails."""
    extras = select_frameworks(frameworks)
    findings = await find(target, wait_s)
    for extra in extras:  # one at a time: this may share a container's memory with a worker
        if sys.stderr.isatty():
            print_note(f"testing {extra} ...")
        findings.append(await check_framework(extra))
    worst = max((finding.status for finding in findings), key=list(Severity).index)
    if as_json:
        print_json({"status": worst.value, "findings": [finding.as_document() for finding in findings]})
    else:
        _print(findings)
    if worst is Severity.FAIL:
        raise typer.Exit(FAILED)


async def find(target: Target, wait_s: float) -> list[Finding]:
    """Check this host and its cluster, and return the findings. A check whose prerequisite is missing is skipped."""
    findings = [key.check_cluster_key(target), host.check_open_files(), host.check_clock()]
    try:
        config = target.config()
    except ConfigError as error:
        if findings[0].status is not Severity.FAIL:
            findings.insert(0, fail(SETTINGS, str(error), "correct the option or variable named above"))
        return findings
    findings.insert(0, ok(SETTINGS, _summary(config)))
    exposure = key.check_exposure(config)
    if exposure is not None:
        findings.append(exposure)
    adapters = list_adapters()
    findings += await asyncio.to_thread(_check_network, config, adapters)
    try:
        view = await cluster_checks.join_and_observe(target, wait_s)
    except ImportError as error:
        return [*findings, fail(cluster_checks.CLUSTER, f"can't join: {error}", "install the extra named above")]
    except ConfigError as error:
        return [
            *findings,
            network.check_ports(config, adapters, ()),
            fail(cluster_checks.CLUSTER, f"can't join: {error}", "correct what the error names"),
        ]
    return [
        *findings,
        network.check_ports(config, adapters, view.peers),
        *await check_seeds(config, view.peers, view.serving_forwarders),
        cluster_checks.check_cluster(config, view),
        *cluster_checks.check_absent_hosts(view),
        *cluster_checks.check_stopped_jobs(view),
        cluster_checks.check_firewalls(view),
        cluster_checks.check_pairs(view),
        cluster_checks.check_neighbours(config, view),
        cluster_checks.check_rejected_peers(view),
        cluster_checks.check_versions(view),
        cluster_checks.check_sizes(config, view),
        cluster_checks.check_others_clocks(view),
        cluster_checks.check_policies(view),
        cluster_checks.check_stores(view),
        cluster_checks.check_store_access(view),
        *cluster_checks.check_lender(config, view),
        *cluster_checks.check_store_driver(view),
        cluster_checks.check_split(view),
        cluster_checks.check_shared_store(view),
        *cluster_checks.check_csharp(view),
    ]


def _check_network(config: RuntimeConfig, adapters: Sequence[NetworkInterface]) -> list[Finding]:
    try:
        choice = choose(config.interfaces, adapters, multicast_error)
    except ConfigError as error:
        return [fail(network.INTERFACES, str(error), "correct --interface (interfaces=)")]
    found = [network.check_interfaces(config, adapters, choice)]
    if choice.addresses:
        found.append(network.check_multicast(config, choice.addresses))
    return found


def _summary(config: RuntimeConfig) -> str:
    seeds = f", seeds {', '.join(map(masked, config.seeds))}" if config.seeds else ""
    listen = ", ".join(map(masked, config.listen))
    return f"cluster {config.cluster!r}, discovery {config.discovery}{seeds}, listening on {listen}"


def _print(findings: list[Finding]) -> None:
    if sys.stdout.isatty():
        print_table(
            ("CHECK", "", "SEEN", "WHAT TO DO"), [(f.check, f.status.value, f.seen, f.advice) for f in findings]
        )
    else:
        for finding in findings:
            typer.echo(printable(f"{finding.status.value:<4}  {finding.check}: {finding.seen}"))
            if finding.advice:
                typer.echo(printable(f"      do: {finding.advice}"))
    failed = sum(finding.status is Severity.FAIL for finding in findings)
    warned = sum(finding.status is Severity.WARN for finding in findings)
    print_note(f"{len(findings)} checks, {failed} failed, {warned} with warnings")
